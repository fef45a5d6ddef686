#!/bin/sh
# usage: boot.sh STATE CGROUP [DISK]
# Gives a machine an empty disk, or that of an earlier boot, so that the manual's commands can use their default paths.
set -eu
state=$1
disk=${3:-$(mktemp -d "$state/$(hostname)/disk.XXXX")}

mount -t tmpfs run /run
mkdir -p /run/systemd/system /run/etc /run/work "$disk/lib" "$disk/bin"
mount -t overlay etc -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
umount /var/lib/kubelet
mount --bind "$disk/lib" /var/lib
mount --bind "$disk/bin" /usr/local/bin

rm -rf /etc/skiff /etc/systemd/system
mkdir -p /etc/skiff /etc/systemd/system
echo "cgroup-root: $2" >/etc/skiff/config.yaml
echo "127.0.0.1 localhost
172.30.0.11 api.example.com" >/etc/hosts
echo "nameserver 127.0.0.1" >/etc/resolv.conf

install "$(dirname "$0")/systemctl.sh" /usr/local/bin/systemctl
ln -sf "$PWD/out/bin/kubectl" /usr/local/bin
touch "$state/booted"
