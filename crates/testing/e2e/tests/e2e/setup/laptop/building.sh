#!/usr/bin/env bash
# The build scripts, for an ordinary user on a machine with few programs. A fake Cargo writes binaries of chosen sizes.
# shellcheck source=crates/testing/e2e/tests/e2e/setup/laptop/lib.sh
. "$(dirname "$0")/lib.sh"

cp "$repository"/{Makefile,Cargo.toml,Cargo.lock,rust-toolchain.toml} .
user mkdir bin
ln -s /usr/bin/{bash,make,cp,cut,dirname,grep,id,install,ln,mkdir,mktemp,readelf,rm,sed,sha256sum,sort,stat,truncate} bin
fake() { printf '#!/bin/sh\n%s\n' "$2" | install /dev/stdin "bin/$1"; }
run() { user env PATH=/srv/ann/bin "$@"; }
fake rustc 'echo host: x86_64-unknown-linux-gnu'
fake strip ''
# shellcheck disable=SC2016 # The fake expands them.
fake cargo '
  built=target/x86_64-unknown-linux-gnu/$3/skiff
  install -D /usr/bin/true $built
  echo "${EMBEDDED:-}" >>$built
  case $* in
    *hot=800000*) growth=4 ;;
    *profile-use*) growth=2 ;;
    *) growth=0 ;;
  esac
  truncate --size $((${PLAIN_MB:-1} + growth))MB $built'

# Missing packages are named before anything is compiled. A build needs neither apt nor a container runtime.
refuses "on Debian: gcc libc6-dev libseccomp-dev" run make build
fake dnf 'exit 1'
refuses "sudo dnf install gcc glibc-static libseccomp-static" run make release
ln -s /usr/bin/cc bin
refuses "procps-ng" run make quickstart
[ ! -e target ]
run make build

releases() { # releases MEGABYTES VARIABLE=VALUE...
  run "${@:2}" make release
  [ "$(stat -c %s out/bin/skiff)" = "${1}000000" ]
}
releases 45 PLAIN_MB=45
refuses "the limit is 50 MB" run PLAIN_MB=51 make release
refuses "contains a path below" run CARGO_HOME=/srv/cargo EMBEDDED=/srv/cargo/registry/src/a.rs make release

# A current profile gets what is left below the limit.
user mkdir out/pgo
user touch out/pgo/{skiff.profdata,functions.txt}
sha256sum Cargo.lock out/pgo/skiff.profdata >out/pgo/inputs.sha256
releases 49 PLAIN_MB=45
releases 49 PLAIN_MB=47
releases 49 PLAIN_MB=49
releases 45 PLAIN_MB=45 SKIFF_PGO=off

echo >>Cargo.lock
says "not using the profile" run make release
releases 45 PLAIN_MB=45

# Features may take less than that.
says "45000000 of at most 47500000" run scripts/checks/size release
releases 50 PLAIN_MB=50
refuses "too large" run scripts/checks/size release

rm bin/readelf
fake readelf 'echo "  Type: EXEC (Executable file)"'
refuses "not position-independent" run make release

refuses "but Cargo.toml has version" "$repository/.ci/release" check v0.0.1
