"""Builds the test images from a static BusyBox, as archives for `docker load`.

The images contain these scripts:

- `app ARG...` is the main process. It exits with N if an argument is `exit=N`, and otherwise runs until SIGTERM. It
  accepts any other argument, so every combination of entrypoint and command is valid.
- `show` prints its user, directory and environment. `app` calls it if an argument is `show`.
- `mark NAME` creates a marker file in each directory that may be a mount.
- `probe STEP NAME...` prints the facts about a running container, as lines of `FIELD VALUE`.
"""

import hashlib
import io
import json
import platform
import tarfile
from pathlib import Path

BUSYBOX = Path("/bin/busybox")
APPLETS = ["sh", "cat", "echo", "env", "false", "id", "nslookup", "readlink", "sleep", "sort", "touch", "tr", "true"]
WRITABLE_DIRECTORIES = ["tmp", "data", "scratch", "anonymous"]

APP = r"""#!/bin/sh
trap 'echo stopping; exit 0' TERM
trap ': >/tmp/got-usr1' USR1
starts=0
[ ! -e /tmp/.starts ] || read -r starts </tmp/.starts
echo $((starts + 1)) >/tmp/.starts
echo "start $((starts + 1)): $*"
for word; do
  case $word in
    show) show ;;
    mark=*) mark "${word#mark=}" ;;
    exit=*) exit "${word#exit=}" ;;
  esac
done
# The start time tells this process from that of an earlier start with the same PID.
read -r stat </proc/$$/stat
set -- $stat
echo "$$ ${22}" >/tmp/.ready
sleep 86400 &
while :; do wait; done
"""

SHOW = r"""#!/bin/sh
echo "user $(id -u):$(id -g) in $(pwd)"
tr '\0' '\n' </proc/$$/environ | sort
echo /data/*
"""

MARK = r"""#!/bin/sh
touch "/tmp/$1" "/data/$1" "/scratch/$1" "/anonymous/$1"
"""

PROBE = r"""#!/bin/sh
step=$1
shift
is_ready() {
  { read -r pid started </tmp/.ready && read -r stat <"/proc/$pid/stat"; } 2>/dev/null || return
  set -- $stat
  [ "${22}" = "$started" ]
}
tries=0
until is_ready; do
  [ $((tries += 1)) -lt 100 ] || exit 1
  sleep 0.1
done
[ -e /tmp/.first-seen ] || echo "$step" >/tmp/.first-seen
field() { [ ! -f "$2" ] || { read -r value <"$2"; echo "$1 $value"; }; }
field files_since_step /tmp/.first-seen
field starts /tmp/.starts
field hostname /proc/sys/kernel/hostname
field project_file /etc/project.txt
field config /etc/app.conf
[ "$pid" = 1 ] && echo "init no" || echo "init yes"
echo "command $(tr '\0' '|' <"/proc/$pid/cmdline")"
echo "directory $(readlink "/proc/$pid/cwd")"
tr '\0' '\n' <"/proc/$pid/environ" | while read -r line; do echo "environment $line"; done
while read -r key id _; do
  case $key in Uid:) echo "uid $id" ;; Gid:) echo "gid $id" ;; esac
done <"/proc/$pid/status"
for file in /tmp/* /data/* /scratch/* /anonymous/*; do
  [ ! -e "$file" ] || echo "file $file"
done
hosts=" "
while read -r _ names; do
  for name in $names; do hosts="$hosts$name "; done
done </etc/hosts
for name; do
  case $hosts in
    *" $name "*) echo "address $name" ;;
    *) { case $(nslookup -type=a "$name" 2>&1) in
      *Name:*Name:*) echo "addresses $name" ;;
      *Name:*) echo "address $name" ;;
    esac } & ;;
  esac
done
wait
"""

SCRIPTS = {"bin/app": APP, "bin/show": SHOW, "bin/mark": MARK, "bin/probe": PROBE}
TEXT_FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\nweb:x:1000:1001::/home/web:/bin/sh\n",
    "etc/group": "root:x:0:\nweb:x:1001:\n",
    "data/from-image": "",
}
PLAIN = "localhost/differential/plain:1"
WITH_ENTRYPOINT = "localhost/differential/entrypoint:1"
WITH_USER = "localhost/differential/user:1"
CONFIGS = {
    PLAIN: {"Cmd": ["app", "image-cmd"], "Env": ["PATH=/bin"]},
    WITH_ENTRYPOINT: {
        "Entrypoint": ["app", "image-entrypoint"],
        "Cmd": ["app", "image-cmd"],
        "Env": ["PATH=/bin", "A=image", "UNSET=image"],
    },
    WITH_USER: {"Cmd": ["app", "image-cmd"], "Env": ["PATH=/bin", "B=image"], "User": "web", "WorkingDir": "/srv"},
}


def write_archives(directory):
    """Writes one archive for each image, and returns their paths."""
    layer = _layer()
    digest = hashlib.sha256(layer).hexdigest()
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{digest}"]}
    paths = []
    for name, settings in CONFIGS.items():
        config = json.dumps(
            {"architecture": architecture, "os": "linux", "config": settings, "rootfs": rootfs, "history": [{}]}
        ).encode()
        config_name = f"{hashlib.sha256(config).hexdigest()}.json"
        manifest = [{"Config": config_name, "RepoTags": [name], "Layers": [f"{digest}/layer.tar"]}]
        paths.append(directory / f"image-{len(paths)}.tar")
        with tarfile.open(paths[-1], "w") as archive:
            _add(archive, config_name, config)
            _add(archive, f"{digest}/layer.tar", layer)
            _add(archive, "manifest.json", json.dumps(manifest).encode())
    return paths


def _layer():
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name in ["bin", "dev", "etc", "proc", "srv", "sys", *WRITABLE_DIRECTORIES]:
            _add(archive, name, type=tarfile.DIRTYPE, mode=0o1777 if name in WRITABLE_DIRECTORIES else 0o755)
        _add(archive, "bin/busybox", BUSYBOX.read_bytes(), mode=0o755)
        for name in APPLETS:
            _add(archive, f"bin/{name}", type=tarfile.SYMTYPE, linkname="busybox")
        for name, text in SCRIPTS.items():
            _add(archive, name, text.encode(), mode=0o755)
        for name, text in TEXT_FILES.items():
            _add(archive, name, text.encode())
    return buffer.getvalue()


def _add(archive, name, content=b"", **attributes):
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    for attribute, value in attributes.items():
        setattr(entry, attribute, value)
    archive.addfile(entry, io.BytesIO(content))
