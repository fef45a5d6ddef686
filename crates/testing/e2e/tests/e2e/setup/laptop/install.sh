#!/usr/bin/env bash
# A release's install.sh, against a server on loopback. The machine has private system directories and a fake systemctl.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

server=http://127.0.0.1:8000
python3 "$repository/$(dirname "$0")/downloads.py" "$state/packages" >/dev/null 2>&1 &
"$repository/.ci/release" assemble "$state/packages" $server/whole
eventually fetch --output install.sh $server/whole/install.sh

refuses "no download address" sh "$repository/install.sh"
refuses "unknown command: sever" sh install.sh sever
refuses "needs root" user sh install.sh server

# An ordinary user gets only the binary.
fetch $server/whole/install.sh | says "/srv/ann/.local/bin is not in your PATH" user sh
cmp .local/bin/skiff "$SKIFF_BINARY"

# A failed download changes nothing, and neither does a script that was cut off.
echo earlier >.local/bin/skiff
install_from() { user env "INSTALL_SKIFF_URL=$server/$1" sh install.sh; }
refuses "failed to download $server/missing/SHA256SUMS" install_from missing
refuses "failed to download $server/cut/skiff-" install_from cut
refuses "the checksum of skiff-" install_from cut-silently
refuses "the checksum of skiff-" install_from corrupt
refuses "$server/missing is not encrypted" install_from missing
refuses "failed to download http://***@127.0.0.1:8000/missing/" \
  user env INSTALL_SKIFF_URL=http://ann:secret@127.0.0.1:8000/missing sh install.sh
head --bytes -9 install.sh | refuses "end of file" user sh
[ "$(cat .local/bin/skiff)" = earlier ]
[ "$(ls -A .local/bin)" = skiff ]

# wget follows any redirect, so the script reads the headers.
mkdir without-curl
for program in sh id uname tr mkdir mktemp rm grep cat sha256sum tar gzip; do ln -s "$(command -v $program)" without-curl; done
printf '#!/bin/sh\necho "  Location: %s" >&2\n' $server/whole/SHA256SUMS | install /dev/stdin without-curl/wget
refuses "redirects from https" env PATH="$PWD/without-curl" INSTALL_SKIFF_URL=https://127.0.0.1:8000 sh install.sh binary

install_on() { # install_on MACHINE
  mkdir -p "$1"
  # shellcheck disable=SC2016 # The fake uname expands it.
  printf '#!/bin/sh\n[ "$1" = -m ] && echo %s || echo Linux\n' "$1" | install /dev/stdin "$1/uname"
  PATH=$PWD/$1:$PATH sh install.sh binary
}
refuses "one tarball for arm64" install_on aarch64
refuses "not on Linux on riscv64" install_on riscv64

# As with k3s, the server's address makes it an agent. systemd is not running yet.
SKIFF_URL=https://127.0.0.1:6443 SKIFF_TOKEN=secret sh install.sh
grep '^ExecStart="/usr/local/bin/skiff" "agent"' /etc/systemd/system/skiff-agent.service
refuses "has the agent installed" sh install.sh server
printf '#!/bin/sh\necho skiff v1.37.1+skiff-0.1.0\n' | install /dev/stdin /usr/local/bin/skiff
refuses "Skiff 0.1 is too old" sh install.sh
refuses "Skiff 0.1 is too old" sh install.sh binary
says skiff-0.1.0 /usr/local/bin/skiff
rm /etc/systemd/system/skiff-agent.service* /usr/local/bin/skiff

mkdir -p /run/systemd/system
says "the API server is ready" sh install.sh server --disable-agent --node-ip 172.30.0.2 --data-dir "$state/data"
unit=$(cat /etc/systemd/system/skiff-server.service)

# Another build is upgraded, after a snapshot, and the service keeps its flags.
cat "$SKIFF_BINARY" - <<<"another build" | install /dev/stdin /usr/local/bin/skiff
says "saved " sh install.sh
cmp /usr/local/bin/skiff "$SKIFF_BINARY"
[ "$(cat /etc/systemd/system/skiff-server.service)" = "$unit" ]
[ "$(ls -A /usr/local/bin)" = $'skiff\nsystemctl' ]
