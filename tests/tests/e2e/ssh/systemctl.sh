#!/bin/sh
# The service manager of a test server. /usr/local/start holds the daemon's command line.
pid=$(cat /usr/local/pid 2>/dev/null || echo 0)
[ -e "/proc/$pid/exe" ] || pid=0
case $1 in
  show) echo "$pid" ;;
  is-system-running) echo running ;;
  restart)
    [ "$pid" = 0 ] || kill "$pid"
    for _ in $(seq 600); do
      [ -e "/proc/$pid/exe" ] || break
      sleep 0.1
    done
    rm -f /run/swarm/swarmd.sock
    setsid sh /usr/local/start </dev/null >/dev/null 2>&1 &
    echo $! >/usr/local/pid
    for _ in $(seq 600); do
      sleep 0.1
      [ -e "/proc/$!/exe" ] || break
      [ ! -S /run/swarm/swarmd.sock ] || exit 0
    done
    exit 1
    ;;
esac
