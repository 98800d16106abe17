#!/bin/busybox sh
# The init process of the virtual machine: sets up the system, runs the command, and shuts down. The command's output is sent to the second
# serial port, and its exit code to the third. Closing a port waits until everything was sent.
/bin/busybox mkdir -p /proc /sys /dev /run /root /var/lib /var/log
/bin/busybox --install -s /bin 2>/dev/null
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts pts /dev/pts
mount -t tmpfs -o mode=755 run /run
mount -t cgroup2 cgroup /sys/fs/cgroup
while read -r module; do
    insmod "$module" || echo "cannot load $module"
done </vm/modules
ip link set lo up
for port in /dev/ttyS1 /dev/ttyS2; do stty -F $port raw; done
cd /root
mkfifo /vm/output
cat /vm/output >/dev/ttyS1 &
sender=$!
(exec /vm/command) >/vm/output 2>&1
status=$?
# Processes that the command has left behind can keep the output open.
(sleep 5 && kill $sender) 2>/dev/null &
wait $sender
echo $status >/dev/ttyS2
reboot -f
