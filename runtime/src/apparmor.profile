# The default profile of containers. It has no includes, so it does not depend on files of the host.
profile swarm-default flags=(attach_disconnected, mediate_deleted) {
  # Namespaces, the capability set and seccomp limit these.
  capability,
  dbus,
  file,
  network,
  signal,
  unix,

  ptrace (read, readby, tracedby),
  ptrace (trace) peer=swarm-default,

  # Seccomp cannot see the family that a 32-bit program passes to socketcall.
  deny network alg,
  deny network vsock,

  deny mount,
  deny pivot_root,

  # Settings and memory of the host's kernel.
  deny /proc/{kcore,sysrq-trigger} rw,
  deny /proc/{acpi,bus,fs,irq,scsi}/** w,
  deny /proc/sys/{abi,debug,dev,fs,kernel,vm}/** w,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rw,
  deny /sys/{kernel,module,power}/** w,
}
