#!/bin/sh
# A dual-stack cluster on WireGuard. The router masquerades the node `edge`, forwards a public address to the server `hub`,
# and captures what passes:
#
#   hub 172.30.0.2 ── router (203.0.113.2 is hub) ── edge 192.168.1.2
set -eu
export KUBECONFIG=/data/hub/server/cred/admin.kubeconfig
public=203.0.113.2
secret=not-for-the-router

diagnose() {
  code=$?
  [ $code -ne 0 ] || exit 0
  kubectl get nodes,pods -o wide || true
  ip route
  tail -n 40 /run/*.log /data/hub/agent/agent.log
}
trap diagnose EXIT

# This shell prefers its own applets to the programs in PATH.
ip() { /usr/sbin/ip "$@"; }
kubectl() { /usr/bin/kubectl --request-timeout=120s "$@"; }
now() { cut -d. -f1 /proc/uptime; }
step() { echo "[$(now)] $*"; }
not() { ! "$@"; }
eventually() {
  end=$(($(now) + 240))
  until "$@" >/run/attempt.log 2>&1; do
    [ "$(now)" -lt $end ] || { echo "timed out: $*"; return 1; }
    sleep 1
  done
}
on() { # on MACHINE COMMAND...
  namespace=/run/netns/$1
  shift
  /usr/bin/nsenter --net="$namespace" "$@"
}
start_server() {
  skiff server --data-dir /data/hub --node-name hub --node-ip 172.30.0.2 --node-external-ip $public --cgroup-root /hub \
    --cluster-cidr 10.42.0.0/16,fd42::/56 "$@" >>/run/hub.log 2>&1 &
  server=$!
  eventually kubectl get --raw /readyz
}
fetch() { # fetch POD HOST: the file is larger than a packet
  kubectl exec "$1" -- busybox timeout 10 busybox wget -q -O - "http://$2:8080/" | tail -n 1 | grep -q "2000 $secret"
}
pod_ip() { kubectl get pod "$1" -o jsonpath="{.status.podIPs[$2].ip}"; }
captured() { tcpdump -Z root -n -r /run/capture "$1" | grep -q .; }

step 'the network'
ln -s /run /var/run
ip netns add router
ip netns add edge
ip link add eth0 up type veth peer name hub netns router
ip address add 172.30.0.2/24 dev eth0
ip -n router -batch - <<IP
link set hub up
link add edge up type veth peer name eth0 netns edge
address add 172.30.0.1/24 dev hub
address add 192.168.1.1/24 dev edge
IP
ip -n edge -batch - <<IP
link set lo up
link set eth0 up
address add 192.168.1.2/24 dev eth0
route add default via 192.168.1.1
IP
ip route add default via 172.30.0.1
on router sysctl -w net.ipv4.ip_forward=1
on router nft -f - <<NFT
table ip router {
  chain destination { type nat hook prerouting priority -100; ip daddr $public dnat to 172.30.0.2; }
  chain source { type nat hook postrouting priority 100; oifname hub masquerade fully-random; }
  chain filter { type filter hook forward priority 0; policy drop; ct status dnat accept; }
}
NFT
on router tcpdump -Z root -i any --immediate-mode -U -w /run/capture 'not tcp port 6443' 2>/run/tcpdump.log &
eventually grep listening /run/tcpdump.log

step 'the server chooses WireGuard, and the agent follows'
mkdir /data
mount -t tmpfs tmpfs /data
for node in hub edge; do
  mkdir -p /data/$node/agent/images
  cp /images/busybox.tar /data/$node/agent/images/
done
start_server --flannel-external-ip
on edge /usr/bin/unshare --mount --pid --fork --mount-proc skiff agent --data-dir /data/edge --node-name edge --cgroup-root /edge \
  --server https://$public:6443 --token-file /data/hub/server/node-token >/run/edge.log 2>&1 &
eventually kubectl get serviceaccount default
for node in hub edge; do
  kubectl run $node --image skiff.local/busybox:1.35 \
    --overrides "{\"spec\": {\"nodeSelector\": {\"kubernetes.io/hostname\": \"$node\"}}}" --command -- \
    sh -c "mkdir /www; busybox seq 2000 | busybox sed 's/\$/ $secret/' >/www/index.html; exec httpd -f -p 8080 -h /www"
done
kubectl wait --for=condition=Ready pod/hub pod/edge --timeout=400s
hub_pod=$(pod_ip hub 0)
edge_pod=$(pod_ip edge 0)

step 'pods reach each other in both directions and families, and through a Service'
eventually fetch hub "$edge_pod"
eventually fetch edge "$hub_pod"
eventually fetch hub "[$(pod_ip edge 1)]"
kubectl expose pod edge --port 8080 --cluster-ip 10.43.0.80
eventually fetch hub 10.43.0.80
[ "$(kubectl exec edge -- cat /sys/class/net/eth0/mtu)" = 1420 ]

step 'a lost device comes back with a new key'
ip link delete skiff-wg
eventually fetch hub "$edge_pod"

step 'a deleted node is cut off, although its frozen agent keeps the session'
agent=$(/usr/bin/pgrep --oldest --full '^skiff agent --data-dir /data/edge')
kill -STOP "$agent"
eventually on edge ping -c 1 -W 2 "$hub_pod"
kubectl delete node edge
eventually not ip route get "$edge_pod"
not on edge ping -c 1 -W 2 "$hub_pod"

step 'without device, routes and agent, nothing takes the default route'
ip -n edge link delete skiff-wg
ip -n edge route delete unreachable 10.42.0.0/16
not on edge ping -c 1 -W 2 "$hub_pod"

step 'the router saw only ciphertext'
on edge ping -c 1 192.168.1.1
eventually captured 'icmp and dst host 192.168.1.1'
captured 'udp port 51820 and greater 1400'
not captured 'net 10.42.0.0/16 or net fd42::/56 or udp port 8472'
not grep -q $secret /run/capture

step 'back to VXLAN'
kill "$server"
wait "$server"
start_server --flannel-backend vxlan
eventually ip link show skiff-vxlan
not ip link show skiff-wg
not nft list table inet skiff-wireguard
