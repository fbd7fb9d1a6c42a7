#!/bin/bash
# Process 1 of the login node. When its standard input closes, the kernel ends the whole cluster.
# Usage, only from cluster.py: boot.sh PACKAGES PRELOAD FOLDER_FOR_JOBS...
set -eu
if [[ $$ != 1 ]]; then
    echo "boot.sh must run in its own namespaces" >&2
    exit 1
fi
packages=$1
preload=$2
folders=("${@:3}")
umask 022

mount -t overlay overlay -o "lowerdir=$packages/usr:/usr" /usr
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /sys/fs/cgroup # SLURM must not see the cgroups of the machine.
mount --bind hosts /etc/hosts
mknod /run/gpu0 c 1 3
mknod /run/gpu1 c 1 3

# A folder may lie in a closed parent, such as /root. In these namespaces only, an empty and open
# folder covers that parent, so that the jobs see what they need and nothing else of the parent.
for index in "${!folders[@]}"; do
    mkdir -p "/run/folders/$index"
    mount --rbind "${folders[index]}" "/run/folders/$index"
done
for index in "${!folders[@]}"; do
    folder=${folders[index]}
    parent=$(dirname "$folder")
    while [[ $parent != / ]]; do
        if [[ -d $parent && $(stat --format=%A "$parent") != *[xt] ]]; then
            mount -t tmpfs -o mode=755 tmpfs "$parent"
        fi
        parent=$(dirname "$parent")
    done
    mkdir -p "$folder"
    mount --rbind "/run/folders/$index" "$folder"
done

hostname login
ip link set lo up
ip link add switch up type bridge
ip address add 10.77.0.254/24 dev switch

mkdir /run/munge
mungekey --keyfile /run/munge/key
munged --force --key-file /run/munge/key --log-file /run/munge/log --seed-file /run/munge/seed
slurmctld

for number in 1 2; do
    node=node0$number
    ip netns add $node
    ip link add $node up master switch type veth peer eth0 netns $node
    ip netns exec $node unshare --uts --ipc bash -ec "
        hostname $node
        mount -t tmpfs tmpfs /dev/shm
        ip link set lo up
        ip link set eth0 up
        ip address add 10.77.0.$number/24 dev eth0
        LD_PRELOAD=$preload slurmd"
done
echo ready
read -r || true
