#!/bin/sh
# Runs before dpkg or rpm removes the package or replaces it with another version. It never deletes data.
set -e
[ "$1" = remove ] || [ "$1" = 0 ] || exit 0
if [ -d /run/systemd/system ]; then systemctl stop swarmd; fi
if command -v systemctl >/dev/null; then systemctl disable --quiet swarmd; fi
rm -f /etc/needrestart/conf.d/swarmd.conf
echo "Volumes and cluster state remain in /var/lib/swarm. Running containers keep running until the next reboot."
echo "So does the HTTP proxy, which keeps serving their routes. To end it: pkill -f '^swarm-shim .supervises the HTTP proxy'; pkill -x swarm-ingress"
