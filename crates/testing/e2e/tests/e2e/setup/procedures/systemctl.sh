#!/bin/sh
# Stands in for systemd: starts and stops the unit of a server or an agent, and restarts its process when that exits.
set -eu
case "$*" in
  *skiff-server | *skiff-server.service | *"skiff-server.service "*) unit=skiff-server ;;
  *skiff-agent | *skiff-agent.service | *"skiff-agent.service "*) unit=skiff-agent ;;
  "enable --now --no-block k3s") exec k3s start ;;
  *) exit 0 ;;
esac

stop() {
  rm -f /run/unit.active
  signalled=
  until flock --nonblock /run/unit.lock true; do
    main=$(cat /run/unit.pid)
    if [ "$main" != "$signalled" ] && kill "$main" 2>/dev/null; then signalled=$main; fi
    sleep 0.1
  done
}

start() {
  line=$(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$unit.service")
  printf '%s\n' 'echo $$ >/run/unit.pid' "exec $line" >/run/unit.sh
  touch /run/unit.active /run/unit.pid
  cd /
  setsid --fork flock --nonblock --close /run/unit.lock \
    sh -c 'while [ -e /run/unit.active ]; do sh /run/unit.sh; sleep 0.5; done' </dev/null >>"/var/log/$unit.log" 2>&1
}

case $1 in
  start) start ;;
  stop) stop ;;
  disable) [ "$2" != --now ] || stop ;;
  restart) stop && start ;;
esac
