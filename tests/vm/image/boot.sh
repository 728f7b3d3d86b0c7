#!/bin/sh
# Boots the guest, which takes over this container's address. Its disks last as long as the container.
set -eu
address=$(ip -o -4 addr show eth0 | awk '{ print $4 }')
if [ ! -e /root.img ]; then
    printf '[Match]\nName=eth0\n[Network]\nAddress=%s\n' "$address" > /guest/etc/systemd/network/eth0.network
    echo guest > /guest/etc/hostname
    echo '127.0.0.1 localhost guest' > /guest/etc/hosts
    mkdir -p /guest/root/.ssh
    echo "$AUTHORIZED_KEY" > /guest/root/.ssh/authorized_keys
    ssh-keygen -q -t ed25519 -N '' -f /guest/etc/ssh/ssh_host_ed25519_key
    mke2fs -q -t ext4 /volume.img 8G
    mke2fs -q -t ext4 -d /guest /root.img 12G
fi

ip addr flush dev eth0
ip tuntap add tap0 mode tap
ip link add br0 up type bridge
for device in eth0 tap0; do ip link set "$device" master br0 up; done

exec qemu-system-x86_64 -accel tcg -cpu Nehalem -smp 2 -m 2048 -nodefaults -display none -serial stdio \
    -kernel /guest/vmlinuz -initrd /guest/initrd.img \
    -append 'root=/dev/vda rw console=ttyS0 quiet net.ifnames=0 mitigations=off' \
    -drive file=/root.img,format=raw,if=virtio,cache=unsafe -drive file=/volume.img,format=raw,if=virtio,cache=unsafe \
    -netdev tap,id=lab,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=lab,romfile= \
    -device virtio-rng-pci
