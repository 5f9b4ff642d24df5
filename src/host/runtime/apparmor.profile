# skep's default AppArmor profile. It allows what the other container mechanisms already limit, and
# denies what could reach the host. It includes no file, because distributions ship different ones.
profile skep-default flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  unix,
  umount,

  deny mount,

  # seccomp cannot see the address family in the arguments of socketcall(2).
  deny network alg,
  deny network vsock,

  # runc, the daemon and systemd may each have a profile of any name. The sender's profile decides.
  signal (receive),
  ptrace (readby, tracedby),

  # A process can signal and trace only those with this profile. With no_new_privs, the kernel may
  # stack the profile with that of runc.
  signal (send) set=(exists),
  signal (send) peer=skep-default,
  signal (send) peer="skep-default//&*",
  signal (send) peer="*//&skep-default",
  ptrace (read, trace) peer=skep-default,
  ptrace (read, trace) peer="skep-default//&*",
  ptrace (read, trace) peer="*//&skep-default",

  # Only /proc/PID and /proc/sys/kernel/shm* are writable.
  deny /proc/* w,
  deny /proc/{[^0-9s/],s[^y/],sys[^/]}*/** w,
  deny /proc/sys/[^k]** w,
  deny /proc/sys/kernel/{[^s],s[^h],sh[^m]}** w,
  deny /proc/{kcore,sysrq-trigger} rwklx,

  # Only /sys/fs/cgroup is writable.
  deny /sys/{[^f],f[^s]}** wklx,
  deny /sys/fs/{[^c],c[^g]}** wklx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwklx,
}
