#!/usr/bin/env bash
# Runs the tutorial's commands as an ordinary user, with the machine's registry as a mirror of Docker Hub.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

# An overlay, so that /etc/skiff is created only in this machine. It hides her account, which is therefore copied.
mkdir -p /srv/etc/skiff /srv/work
cp /etc/{passwd,subuid,subgid} /srv/etc
echo 'mirrors: {docker.io: {endpoint: ["http://198.51.100.1:5000"]}}' >/srv/etc/skiff/registries.yaml
mount -t overlay etc -o lowerdir=/etc,upperdir=/srv/etc,workdir=/srv/work /etc
# The registry's own address is also that of a node.
nft 'table ip mirror { chain output { type nat hook output priority -100; ip daddr 198.51.100.1 dnat to 172.30.0.2; }; }'

cp "$state/commands.sh" .
user bash -eux commands.sh
assert_nothing_is_left
