#!/bin/sh
# run-test PACKAGE TEST: runs one test and reports it, whole, on the second serial line. `pod` is no package but a node with
# the whole machine, and its test the machine's workload. A test that was not run (its binary does not know it after all) has not passed.
output=$(mktemp)
started=$(cut -d. -f1 /proc/uptime)
if [ "$1" = pod ]; then
  script=/pod
  [ "$2" != power-cut ] || script=/power-cut
  [ "$2" != rootless-systemd ] || script=/rootless
  [ "$2" != wireguard ] || script=/wireguard
  timeout -k 5 "$pod_bound" "$script" "$2" >"$output" 2>&1
  code=$?
else
  timeout -k 5 "$bound" "/tests/$1" --include-ignored --exact "$2" >"$output" 2>&1
  code=$?
  grep -q '^test result: ok. 1 passed' "$output" || [ $code -ne 0 ] || code=unknown
fi
seconds=$(($(cut -d. -f1 /proc/uptime) - started))
exec 9>/run/lock/report
flock 9
if [ "$code" = 0 ]; then
  echo "pass $1 $2 $seconds"
else
  tail -n 300 "$output" | sed 's/^/| /'
  echo "fail $1 $2 $code"
fi >"$report"
rm "$output"
