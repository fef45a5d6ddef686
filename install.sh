#!/bin/sh
# Downloads Skiff for this machine, verifies its checksum, and installs it. Run it with --help for its usage.
# Nothing runs before the last line, so a script that was cut off does nothing.
set -eu

# The release workflow fills this in.
release_url=''

max_archive_bytes=200000000
max_checksum_bytes=65536

usage() {
  cat <<'USAGE'
usage: install.sh server [FLAG...]                    a control plane and a node; the default for root
       install.sh agent --server URL --token TOKEN    a further node; the default if SKIFF_URL is set
       install.sh binary                              only the binary; the default for other users

On a machine that has the service, it upgrades Skiff, and adds your flags to the service's. --reset-flags drops the earlier ones.

  INSTALL_SKIFF_URL       the address of a directory with SHA256SUMS and the tarballs, such as a mirror or file:///PATH
  INSTALL_SKIFF_BIN_DIR   where `binary` puts it; by default ~/.local/bin, or /usr/local/bin for root
USAGE
}

fail() {
  printf 'install.sh: %s\n' "$*" >&2
  exit 1
}

has() {
  command -v "$1" >/dev/null
}

is_root() {
  [ "$(id -u)" = 0 ]
}

architecture() {
  case "$(uname -s) $(uname -m)" in
    "Linux x86_64" | "Linux amd64") echo amd64 ;;
    "Linux aarch64" | "Linux arm64") echo arm64 ;;
    *) fail "Skiff runs on Linux on amd64 and arm64, not on $(uname -s) on $(uname -m)" ;;
  esac
}

installed_role() {
  if [ -e /etc/systemd/system/skiff-server.service ] || [ -e /etc/init.d/skiff-server ]; then
    echo server
  elif [ -e /etc/systemd/system/skiff-agent.service ] || [ -e /etc/init.d/skiff-agent ]; then
    echo agent
  fi
}

default_role() { # default_role FLAG...
  if ! is_root && [ $# = 0 ] && [ -z "${SKIFF_URL:-}" ]; then
    echo binary
  elif [ -n "$installed" ]; then
    echo "$installed"
  elif [ -n "${SKIFF_URL:-}" ]; then
    echo agent
  else
    echo server
  fi
}

check_request() { # check_request FLAG...
  [ -n "$url" ] || fail "this copy has no download address; use the install.sh of a release, or set INSTALL_SKIFF_URL"
  has curl || has wget || fail "curl or wget is required"
  for program in sha256sum tar gzip; do
    has $program || fail "$program is required"
  done

  if [ "$role" = binary ]; then
    [ $# = 0 ] || fail "'binary' takes no flags, but got: $*"
    return
  fi
  is_root || fail "installing the $role needs root; use sudo, or 'install.sh binary' for a local cluster"
  [ -z "${INSTALL_SKIFF_BIN_DIR:-}" ] || fail "INSTALL_SKIFF_BIN_DIR applies only to 'install.sh binary'"
  [ "${installed:-$role}" = "$role" ] || fail "this machine has the $installed installed; run 'skiff uninstall' before changing its role"
  if grep -qs '^ExecStart="/usr/bin/skiff"' "/etc/systemd/system/skiff-$role.service"; then
    fail "this machine runs the Debian package; upgrade it with apt-get"
  fi
}

# Sets $scheme, and $shown_url for messages.
inspect_url() {
  case $url in
    *://*) scheme=$(printf %s "${url%%://*}" | tr '[:upper:]' '[:lower:]') ;;
    *) scheme=http ;;
  esac

  # Up to the last @, since a password may have one too.
  case $scheme:$url in
    file:*) shown_url=$url ;;
    *@*) shown_url="$scheme://***@${url##*@}" ;;
    *) shown_url=$url ;;
  esac

  case $scheme in
    https | file | ftps | scp | sftp) ;;
    *) printf 'install.sh: warning: %s is not encrypted, so the network can replace both Skiff and its checksum; use https\n' "$shown_url" >&2 ;;
  esac
}

download_with_curl() { # download_with_curl NAME
  # Not as an argument, where every user could read a password.
  printf '%s\n' "$url/$1" | sed 's/[\\"]/\\&/g; s/.*/url = "&"/' |
    curl --config - --fail --silent --show-error --location --globoff --proto-redir "=https,$scheme" \
      --connect-timeout 30 --speed-limit 1 --speed-time 60 --output "$work/$1"
}

download_with_wget() { # download_with_wget NAME
  if ! wget --quiet --server-response --tries 1 --output-document "$work/$1" -- "$url/$1" 2>"$work/headers"; then
    grep '^ *HTTP/' "$work/headers" | tail -n 1 >&2
    return 1
  fi

  # wget cannot be told to refuse such a redirect.
  if [ "$scheme" = https ] && grep -iE '^ *location:[[:space:]]*[a-z][a-z0-9+.-]*:' "$work/headers" | grep -qivE '^ *location:[[:space:]]*https:'; then
    echo "The server redirects from https to an address that is not encrypted." >&2
    return 1
  fi
}

download() { # download NAME MAX_BYTES
  (
    # In blocks of 512 bytes. This also limits a response that announces no length.
    ulimit -f $(($2 / 512))
    if has curl; then download_with_curl "$1"; else download_with_wget "$1"; fi 2>"$work/error"
  ) || fail "failed to download $shown_url/$1; nothing was installed. $(cat "$work/error")"
}

# Leaves the verified binary in $work/skiff.
fetch_binary() {
  download SHA256SUMS $max_checksum_bytes
  pattern="^[0-9a-f]{64}  skiff-[0-9A-Za-z.+-]+-linux-$arch\\.tar\\.gz\$"
  [ "$(grep -cE "$pattern" "$work/SHA256SUMS")" = 1 ] || fail "$shown_url/SHA256SUMS does not list exactly one tarball for $arch"
  expected=$(grep -E "$pattern" "$work/SHA256SUMS")
  archive=${expected##* }

  echo "downloading $archive"
  download "$archive" $max_archive_bytes
  actual=$(cd "$work" && sha256sum "$archive")
  [ "$actual" = "$expected" ] || fail "the checksum of $archive is ${actual%% *}, not ${expected%% *}; nothing was installed"

  tar -xzOf "$work/$archive" "${archive%.tar.gz}/bin/skiff" >"$work/skiff" || fail "failed to unpack $archive; nothing was installed"
  chmod 755 "$work/skiff"
  version=$("$work/skiff" --version) || fail "the downloaded binary does not run on this machine; nothing was installed"
}

install_binary() {
  if [ -n "$installed" ] && [ "$bin_dir" = /usr/local/bin ]; then
    "$work/skiff" service check-upgrade || fail "nothing was installed"
  fi

  # A rename also replaces a binary that is running.
  mv -fT "$work/skiff" "$bin_dir/skiff"
  printf 'installed %s as %s\n' "$version" "$bin_dir/skiff"
  case ":$PATH:" in
    *":$bin_dir:"*) ;;
    *) printf '%s is not in your PATH yet\n' "$bin_dir" ;;
  esac
}

install_service() { # install_service FLAG...
  if [ -z "$installed" ]; then
    "$work/skiff" install "$role" "$@"
    return
  fi

  # `skiff upgrade` takes a snapshot and can roll back. It is skipped for the same build, so that a service that does not
  # start can still be given other flags.
  if [ "$(sha256sum <"$work/skiff")" = "$(sha256sum </usr/local/bin/skiff)" ]; then
    echo "$version is installed already"
  elif [ -d /run/systemd/system ]; then
    "$work/skiff" upgrade
  else
    install_binary
    echo "systemd is not running, so restart Skiff yourself"
  fi

  if [ $# -gt 0 ]; then
    /usr/local/bin/skiff install "$role" "$@"
  else
    echo "kept the service's flags and environment; to change them, run: skiff install $role [FLAG...]"
  fi
}

main() {
  url=${INSTALL_SKIFF_URL:-$release_url}
  url=${url%/}
  installed=$(installed_role)
  case ${1:-} in
    -h | --help) usage && return ;;
    server | agent | binary) role=$1 && shift ;;
    "" | -*) role=$(default_role "$@") ;;
    *) usage >&2 && fail "unknown command: $1" ;;
  esac
  arch=$(architecture)
  check_request "$@"
  inspect_url

  # The download goes beside its destination, because /tmp may forbid running programs.
  if is_root; then bin_dir=/usr/local/bin; else bin_dir=$HOME/.local/bin; fi
  bin_dir=${INSTALL_SKIFF_BIN_DIR:-$bin_dir}
  mkdir -p -- "$bin_dir"
  bin_dir=$(CDPATH='' cd -- "$bin_dir" && pwd)
  work=$(mktemp -d "$bin_dir/.skiff-install.XXXXXX") || fail "cannot write to $bin_dir"
  trap 'rm -rf "$work"' EXIT
  trap 'exit 1' HUP INT TERM

  fetch_binary
  if [ "$role" = binary ]; then install_binary; else install_service "$@"; fi
}

# Without the braces, a cut after `main` would lose the arguments.
{ main "$@"; }
