# shellcheck shell=sh
# A web server that listens on port 8000 after START_SECONDS. It holds MEGABYTES of memory, and takes
# LEAK_MEGABYTES more each second. It exits if the OOM killer ends the process that holds the memory.
trap 'exit 0' INT TERM
sleep "${START_SECONDS:-0}" &
wait
cd /tmp || exit
echo ok >index.html
httpd -p 8000
rm -f memory
busybox mkfifo memory
{
  busybox dd if=/dev/zero bs=1M count="${MEGABYTES:-1}"
  [ -n "${LEAK_MEGABYTES:-}" ] || exec sleep 1000000
  while sleep 1; do busybox dd if=/dev/zero bs=1M count="$LEAK_MEGABYTES"; done
} >memory 2>/dev/null &
# dd keeps its input in memory, because the block never fills.
busybox dd if=memory of=/dev/null bs=1024M iflag=fullblock &
wait $!
