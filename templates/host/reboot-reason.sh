#!/bin/sh
# Prints why this host needs a reboot, or nothing. Debian creates reboot-required only with unattended-upgrades.
if [ -e /run/reboot-required ]; then
    echo "/run/reboot-required exists"
    exit 0
fi
booted=$(sed -n 's/^btime //p' /proc/stat)
for kernel in /boot/vmlinuz-*; do
    if [ -e "$kernel" ] && [ "$(stat -c %Z "$kernel")" -gt "$booted" ]; then
        echo "$kernel was installed after the last boot"
        exit 0
    fi
done
for pid in $(pidof dockerd containerd); do
    if grep -qsE ' r-xp .* /(usr|lib)/.* \(deleted\)$' "/proc/$pid/maps"; then
        echo "Docker runs a program or library that has been replaced"
        exit 0
    fi
done
