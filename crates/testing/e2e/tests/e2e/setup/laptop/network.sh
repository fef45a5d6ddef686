#!/usr/bin/env bash
# Network access with pasta, without it, and for root. The outside is a network namespace with no route out.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

world=198.51.100.2
ip netns add world
ip link add wan0 type veth peer name eth0 netns world
ip address add 198.51.100.1/24 dev wan0
ip link set wan0 up
ip -n world address add $world/24 dev eth0
ip -n world link set eth0 up
ip route replace default via $world
echo nameserver 127.0.0.53 >resolv.conf
mount --bind resolv.conf /etc/resolv.conf
mkdir site
echo served >site/index.html
ip netns exec world busybox httpd -p $world:80 -h site
busybox httpd -p 127.0.0.1:3000 -h site
busybox httpd -p 127.0.0.1:3001 -h site
outside=$repository/crates/testing/e2e/tests/e2e/network/outside.py
python3 "$outside" names 127.0.0.53 $world >/dev/null 2>&1 &
ip netns exec world python3 "$outside" names $world 192.0.2.7 >/dev/null 2>&1 &

start_pod() {
  cluster kubectl run client --image skiff.local/nginx:1.22
  cluster kubectl wait pod/client --for condition=Ready --timeout 90s
}
in_pod() { cluster kubectl exec client -- timeout 2 "$@"; }
assert_connected() {
  for place in anything.example host.skiff.internal:3000; do
    eventually says served in_pod wget -q -O - "http://$place/"
  done
  refuses "exit code" in_pod wget -q -O - http://host.skiff.internal:3001/
}
assert_isolated() {
  for place in $world 172.30.0.254:3000; do
    refuses "exit code" in_pod wget -q -O - "http://$place/"
  done
  # The cluster DNS still has the answer for anything.example in its cache.
  refuses "exit code" in_pod nslookup -type=a uncached.example.
}

says "network access is on" cluster create --nodes 1 --loopback-port 3000 --image out/images/nginx.tar
start_pod
assert_connected
# UDP shows that pasta carries the traffic.
eventually says 192.0.2.7 in_pod nslookup -type=a anything.example. $world
cluster network off
assert_isolated
chmod 600 /dev/net/tun
says "not ping or other UDP" cluster network on
assert_connected
cluster network off
assert_isolated
chmod 666 /dev/net/tun
cluster network on
cluster delete
assert_nothing_is_left
[ ! -e .kube/config ]

root() { env -u SUDO_UID -u KUBECONFIG HOME=/srv/root PATH="$PWD/out/bin:$PATH" SKIFF_CLUSTER=switched "$@"; }
owner=root
trap 'cluster delete' EXIT
says "network access is off" cluster create --nodes 1 --loopback-port 3001 --image out/images/nginx.tar
start_pod
says "once network access is on: 3000" cluster update --loopback-port 3000 --remove-loopback-port 3001
assert_isolated
cluster network on
assert_connected
cluster network off
assert_isolated
[ -z "$(nft list tables)" ]
