#!/bin/bash
# Runs as PID 1 on the login node. It exits when its standard input is closed, which makes the
# kernel kill every process in the cluster.
# Usage (only meant to be called by cluster.py): boot.sh PACKAGES PRELOAD FOLDER_FOR_JOBS...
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
mount -t tmpfs tmpfs /sys/fs/cgroup # Hide the real machine's cgroups from SLURM.
mount --bind hosts /etc/hosts
mknod /run/gpu0 c 1 3
mknod /run/gpu1 c 1 3

# A folder may be inside a private directory such as /root. Within these namespaces only, we mount
# an empty, readable directory over that parent, so that jobs can see the folders they need and
# nothing else in it.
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
