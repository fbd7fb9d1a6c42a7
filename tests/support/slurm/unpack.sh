#!/bin/bash
# Usage: unpack.sh FOLDER. Fills FOLDER/usr with the distribution's SLURM, and what else is missing.
# An installation would add services and users, and with srun on the PATH, Lightning warns in other tests.
set -euo pipefail
shopt -s nullglob
umask 022
mkdir -p "$1"
folder=$(realpath "$1")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"

# The machine's lists of packages may be missing or stale, so apt gets private lists.
mkdir -p lists/partial debs
chmod 755 .
chown _apt debs
apt=(apt-get -qq -o "Dir::State::lists=$scratch/lists" -o "Dir::Cache=$scratch")
"${apt[@]}" update
wanted=(slurmctld slurmd slurm-client munge iproute2)
missing=$("${apt[@]}" install --simulate --no-install-recommends "${wanted[@]}" | awk '/^Inst/ {print $2}')
(cd debs && "${apt[@]}" download "${wanted[@]}" $missing)

# As on the machine, the files for /bin, /sbin and /lib belong in /usr.
for name in bin sbin lib; do
    mkdir -p "usr/$name"
    ln -s "usr/$name" "$name"
done
for package in debs/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink
done
# The installation scripts would make these links.
for daemon in usr/sbin/*-wlm; do
    ln -sf "${daemon##*/}" "${daemon%-wlm}"
done
rm -rf "${folder:?}/usr"
mv usr "$folder"
touch "$folder/unpacked"
