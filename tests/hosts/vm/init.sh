#!/busybox sh
# shellcheck shell=sh
# The first process of the virtual machine of vm_test.py. It runs the script that the kernel's command line names, in /out.
/busybox mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir /dev/shm /dev/pts
mount -t devpts pts /dev/pts
mount -t tmpfs tmp /tmp
ln -s /proc/self/fd /dev/fd
for module in /modules/*; do insmod "$module"; done
for name in usr build extra test; do mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 $name /$name; done
mount -t 9p -o trans=virtio out /out
printf '#!/bin/sh\nexec /usr/sbin/modprobe -d /extra "$@"\n' >/modprobe
chmod +x /modprobe
echo /modprobe >/proc/sys/kernel/modprobe
export HOME=/tmp PATH=/build:/test:/usr/sbin:/usr/bin:/extra/usr/sbin LD_LIBRARY_PATH=/build:/extra/usr/lib/x86_64-linux-gnu
cd /out && /bin/bash -eu "/test/$1"
echo "status $?"
poweroff -f
