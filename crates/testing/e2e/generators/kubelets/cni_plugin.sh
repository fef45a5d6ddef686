#!/bin/sh
# A CNI plugin that creates no interface, which saves a third of a pod's CPU time. It only reports an address. The test's
# machine takes the whole range as its own, so HTTP probes and hooks reach the generator.
cat >/dev/null
[ "$CNI_COMMAND" = ADD ] || exit 0
if [ "$CNI_IFNAME" = lo ]; then
  echo '{"cniVersion": "0.3.1"}'
  exit
fi
printf '{"cniVersion": "0.3.1", "interfaces": [{"name": "%s", "sandbox": "%s"}],
  "ips": [{"version": "4", "interface": 0, "address": "10.42.%s.%s/16"}]}\n' \
  "$CNI_IFNAME" "$CNI_NETNS" $(($$ / 250 % 250)) $(($$ % 250 + 1))
