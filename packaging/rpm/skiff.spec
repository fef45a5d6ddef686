# scripts/package defines the versions, and provides the files that the .deb has too.
Name: skiff
Version: %{skiff_version}
Release: 1
Summary: Kubernetes as one small binary
License: Apache-2.0
AutoReqProv: no
Requires: nftables
Recommends: ca-certificates, iproute, passt

%description
The API server, datastore, scheduler, controllers, kubelet, kube-proxy, pod
network, DNS and container runtime of a Kubernetes cluster.

The package starts nothing. Run "skiff install server", or "skiff install
agent" with the server's URL and a token.

%files
%defattr(-, root, root)
/usr/bin/skiff
/usr/lib/modprobe.d/skiff.conf
/usr/lib/modules-load.d/skiff.conf
/usr/share/skiff
/usr/share/bash-completion/completions/skiff
/usr/share/fish/vendor_completions.d/skiff.fish
/usr/share/zsh/site-functions/_skiff
%doc /usr/share/doc/skiff
%doc /usr/share/man/man1/*

# Only adjacent releases replace each other. A binary that does not run says nothing, and may be replaced.
%pre
[ "$1" -gt 1 ] || exit 0
installed=$(/usr/bin/skiff --version | sed -n 's/.*+skiff-\([0-9]*\.[0-9]*\).*/\1/p')
case $installed in
  "" | %{previous_release} | %{own_release} | %{next_release})
    # It is put back if the new one refuses the service's settings.
    [ ! -e /usr/bin/skiff ] || ln -f /usr/bin/skiff /usr/bin/.skiff.previous
    exit
    ;;
esac
if printf '%%s\n' "$installed" %{own_release} | sort --version-sort --check=quiet; then
  echo "skiff: the installed $installed is too old for %{version}; upgrade to %{previous_release} first. Nothing was changed." >&2
else
  echo "skiff: cannot go back from $installed to %{version}; go back one release at a time. Nothing was changed." >&2
fi
exit 1

# After an upgrade, takes a snapshot, then updates and restarts the units that run the packaged binary. Containers keep running.
%post
runs_package() { grep -qs '^ExecStart="/usr/bin/skiff"' "/etc/systemd/system/skiff-$1.service"; }
if [ -e /usr/local/bin/skiff ]; then
  echo "skiff: /usr/local/bin/skiff hides the packaged binary. To switch, repeat your 'skiff install' command with /usr/bin/skiff, then remove the old file." >&2
fi

if [ -d /run/systemd/system ] && { runs_package server || runs_package agent; } && ! /usr/bin/skiff service check-upgrade; then
  # Otherwise the next start or reboot would fail.
  [ ! -e /usr/bin/.skiff.previous ] || mv -f /usr/bin/.skiff.previous /usr/bin/skiff
  echo "skiff: the service keeps its binary, and was not restarted. Remove the cause ('skiff install' changes its flags), and then run: dnf reinstall skiff" >&2
  exit 1
fi
rm -f /usr/bin/.skiff.previous

[ -d /run/systemd/system ] || exec /usr/bin/skiff service refresh
if [ ! -d /proc/sys/net/bridge ] && ! modprobe skiff_br_netfilter; then
  echo "skiff: cannot load br_netfilter, which pods need. Install the modules of this kernel." >&2
fi

if runs_package server && systemctl is-active --quiet skiff-server && ! /usr/bin/skiff upgrade --snapshot-only; then
  echo "skiff: the server was not restarted. To upgrade without a snapshot, run: systemctl restart skiff-server" >&2
  exit 1
fi
/usr/bin/skiff service refresh || exit
for role in server agent; do
  if runs_package $role; then
    systemctl try-restart skiff-$role || echo "skiff: skiff-$role failed to start, and keeps trying" >&2
  fi
done

# Only this binary can stop the containers and remove the packet rules.
%preun
if [ "$1" = 0 ] && grep -qs '^ExecStart="/usr/bin/skiff"' /etc/systemd/system/skiff-server.service /etc/systemd/system/skiff-agent.service; then
  echo "skiff: a service still uses this package. Run 'skiff uninstall' first, which keeps volumes and snapshots." >&2
  exit 1
fi
