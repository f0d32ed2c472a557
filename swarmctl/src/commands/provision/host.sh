# shellcheck shell=sh
# The steps of installation and maintenance that run on the server, as root.
# The arguments name a function. Every step can be repeated.
set -eu
umask 022
# Hardened hosts forbid running programs from /tmp and /var.
staging=/usr/local/lib/swarm-staging

fail() {
  echo "$*" >&2
  exit 1
}

has() { command -v "$1" >/dev/null; }

digest() { sha256sum <"$1" | cut -d ' ' -f 1; }

daemon_pid() { systemctl show --property MainPID --value swarmd; }

# A daemon that is starting or stopping, e.g. for an interrupted command, has a process but does not answer.
# The wait is limited to half of the timeout of a probe.
wait_for_daemon() {
  for _ in $(seq 45); do
    case $(systemctl show --property SubState --value swarmd) in
      start* | stop* | final*) sleep 1 ;;
      *) break ;;
    esac
  done
}

# Waits for a step of an interrupted command, which continues on the server.
lock() {
  exec 9>/run/swarm-install.lock
  flock -w 300 9 || fail "timed out waiting for another installation or patch on this host"
}

probe() {
  [ -d /run/systemd/system ] || fail "the host does not run Linux with systemd"
  has tar || fail "tar not found; install it, e.g. with: dnf install tar"
  wait_for_daemon
  native=tar installed=none
  if has rpm; then native=rpm; fi
  if has dpkg; then native=deb; fi
  if [ -e /usr/bin/swarmd ]; then installed=$native; fi
  if [ -e /usr/local/bin/swarmd ]; then installed=tar; fi
  printf '\n%s\n' "hostname=$(uname -n)" "arch=$(uname -m)" "native=$native" "installed=$installed" "pid=$(daemon_pid)" \
    "packages=$(package_manager)" "glibc=$(glibc_version)" "cloud_init=$(if runs_cloud_init; then echo running; fi)"
}

check_data() {
  found=no
  for path in /var/lib/swarm/node.json /var/lib/swarm/volumes/*; do
    if [ -e "$path" ] && [ "${path##*/}" != lost+found ]; then found=yes; fi
  done
  printf '\ndata=%s\n' "$found"
}

# Prints nothing on a host with another C library.
glibc_version() {
  { getconf GNU_LIBC_VERSION || ldd --version; } 2>/dev/null | sed -n '1s/.* \([0-9][0-9]*\.[0-9][0-9.]*\)$/\1/p'
}

runs_cloud_init() { [ -e /run/cloud-init/status.json ] && [ ! -e /run/cloud-init/result.json ]; }

# On the first boot, cloud-init may still change package sources and install packages. It may also never finish.
wait_for_cloud_init() {
  for _ in $(seq 300); do
    runs_cloud_init || break
    sleep 1
  done
}

# when_unlocked COMMAND...: repeats the command for five minutes while another program holds the package manager's lock.
# apt-get can only wait for the lock of dpkg, and rpm only waits on a terminal.
when_unlocked() {
  deadline=$(($(date +%s) + 300))
  until attempt=$(LC_ALL=C "$@" 2>&1); do
    case $attempt in
      *"Could not get lock"* | *"transaction lock"* | *"management is locked"*)
        [ "$(date +%s)" -ge "$deadline" ] || { sleep 2 && continue; }
        ;;
    esac
    printf '%s\n' "$attempt"
    return 1
  done
  printf '%s\n' "$attempt"
}

package_manager() {
  for program in apt-get dnf yum zypper pacman; do
    if has "$program"; then
      echo "$program"
      return
    fi
  done
}

# stage FORMAT SHA256: unpacks the package from stdin and checks that its programs run here. Changes no installed file.
stage() {
  lock
  rm -rf "$staging"
  mkdir -p "$staging/usr"
  trap 'rm -rf "$staging"' EXIT
  package=$staging/package.$1
  # sshd may not notice for hours that its client has vanished, and the lock would be held that long.
  : >"$package"
  size=
  until [ "$size" = "$(wc -c <"$package")" ]; do
    size=$(wc -c <"$package")
    # Without notrunc, the dd of uutils empties the file when it has nothing more to append.
    timeout 50 dd bs=512k count=1 iflag=fullblock conv=notrunc status=none >>"$package" ||
      fail "the upload has stalled, or the disk is full"
  done
  [ "$(digest "$package")" = "$2" ] || fail "the upload is incomplete or corrupt"
  case $1 in
    deb) dpkg-deb --extract "$package" "$staging" ;;
    rpm) rpm2archive - <"$package" | tar -xzf - -C "$staging" ;;
    tar) tar -xf "$package" -C "$staging/usr" --strip-components 1 --no-same-owner --no-same-permissions ;;
  esac
  for program in swarmd swarmctl; do
    "$staging/usr/bin/$program" --version >/dev/null || fail "the package's $program cannot run on this host"
  done
  trap - EXIT
  printf '\nversion=%s\n' "$("$staging/usr/bin/swarmctl" --version | cut -d ' ' -f 2)"
  if runs_staged && is_installed swarmd && is_installed swarmctl; then printf '\ncurrent=yes\n'; fi
}

is_installed() { has "$1" && [ "$(digest "$(command -v "$1")")" = "$(digest "$staging/usr/bin/$1")" ]; }

runs_staged() {
  pid=$(daemon_pid)
  [ "$pid" != 0 ] && [ "$(digest "/proc/$pid/exe")" = "$(digest "$staging/usr/bin/swarmd")" ]
}

# A rename replaces each file, so a full disk or a power cut leaves either version whole.
# Without -d, the sync of uutils flushes every file system of the host.
copy_files() {
  (cd "$staging/usr" && find . -type f) | while read -r file; do
    mkdir -p "/usr/local/${file%/*}" && cp "$staging/usr/$file" "/usr/local/$file.new" && sync -d "/usr/local/$file.new" &&
      mv -f "/usr/local/$file.new" "/usr/local/$file" || exit
  done
}

install_deb() {
  # needrestart would prompt, or restart unrelated services.
  export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
  # A new image has no package lists from which to install this dependency. The installation reports a missing list.
  dpkg-query --show --showformat '${Status}' ca-certificates 2>/dev/null | grep -q 'ok installed' ||
    when_unlocked apt-get update -qq || true
  when_unlocked apt-get install -qq --reinstall --allow-downgrades --no-install-recommends --no-remove "$staging/package.deb"
}

install_rpm() {
  # rpm does not install dependencies.
  if ! rpm --quiet --query --whatprovides ca-certificates; then
    case $(package_manager) in
      dnf | yum | zypper) when_unlocked "$(package_manager)" install -y ca-certificates ;;
    esac
  fi
  # RPM 6 rejects unsigned packages by default. The checksum of this package has been verified.
  when_unlocked rpm --upgrade --replacepkgs --oldpackage --define '_pkgverify_level digest' "$staging/package.rpm"
}

install_package() {
  case $1 in
    deb) install_deb ;;
    rpm) install_rpm ;;
    tar) copy_files ;;
  esac
}

# activate FORMAT: installs the staged package and starts its daemon.
activate() {
  lock
  wait_for_cloud_init
  # The output is captured, so that a lost connection cannot interrupt the package manager.
  output=$(install_package "$1" 2>&1 9>&-) || fail "cannot install the package: $output"
  systemctl daemon-reload
  systemctl enable --quiet swarmd
  runs_staged || systemctl restart swarmd 9>&- || fail "swarmd does not start: $(journalctl -u swarmd -n 10 -o cat)"
  runs_staged || fail "the swarmd service does not run the installed program; check: systemctl status swarmd"
}

clean() {
  lock
  rm -rf "$staging"
}

upgrade_packages() {
  case $(package_manager) in
    # A new kernel is a new package. Changed configuration files are kept.
    apt-get) when_unlocked apt-get update -q -o APT::Update::Error-Mode=any && apt-get upgrade -qy --with-new-pkgs -o DPkg::Lock::Timeout=300 \
      -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold ;;
    dnf) dnf -y --refresh upgrade ;;
    yum) yum -y update ;;
    # Exit code 102 reports a success that requires a reboot.
    zypper) zypper --non-interactive update || [ $? = 102 ] ;;
    pacman) pacman -Syu --noconfirm ;;
    *) fail "no supported package manager found" ;;
  esac
}

# patch_host COMMAND: runs the command, or upgrades all packages if it is empty.
patch_host() {
  lock
  wait_for_cloud_init
  export DEBIAN_FRONTEND=noninteractive
  log=/run/swarm-patch.log
  (umask 077 && : >"$log")
  # The output goes to a file, so that a lost connection cannot interrupt the package manager.
  (if [ -n "$1" ]; then sh -c "$1"; else upgrade_packages; fi) >"$log" 2>&1 9>&- ||
    fail "the patch failed with exit code $?: $(tail -n 20 "$log" | cut -c 1-500)"
}

needs_reboot() {
  [ ! -e /run/reboot-required ] && [ ! -e /run/reboot-needed ] || return 0
  # Debian and Arch set no flag for a new kernel.
  booted=$(sed -n 's/^btime //p' /proc/stat)
  [ -z "$(find /boot -maxdepth 1 -type f -name 'vmlinu[xz]*' -newerct "@$booted" 2>/dev/null)" ] || return 0
  # Any error counts as a required reboot, because a missed reboot leaves the host vulnerable.
  case $(package_manager) in
    dnf) ! dnf needs-restarting -r ;;
    yum) ! needs-restarting -r ;;
    zypper) ! zypper needs-rebooting ;;
    *) false ;;
  esac
}

check_reboot() {
  if needs_reboot >/dev/null 2>&1; then printf '\nrequired=yes\n'; else printf '\nrequired=no\n'; fi
}

print_boot_id() { printf '\nboot=%s\n' "$(cat /proc/sys/kernel/random/boot_id)"; }

reboot_host() {
  lock
  systemctl reboot 9>&-
}

"$@"
