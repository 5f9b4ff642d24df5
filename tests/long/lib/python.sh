# shellcheck shell=bash
# Python for images. Source this after tests/lib/images.sh.

# Copies Python with its standard library, and further programs.   usage: install_python ROOT [PROGRAM…]
install_python() {
  local library
  library=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
  install_programs "$1" /usr/bin/python3 "${@:2}"
  tar -c --exclude={'config-*',test} -C / "${library#/}" | tar -x -C "$1"
}
