#!/bin/bash
# Usage: unpack.sh FOLDER. Unpacks the distribution's SLURM packages and any missing dependencies
# into FOLDER/usr. We don't install them, because that would add services and users, and having srun
# on the PATH would make Lightning emit warnings in other tests.
set -euo pipefail
shopt -s nullglob
umask 022
mkdir -p "$1"
folder=$(realpath "$1")
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"

# The machine's package lists may be missing or stale, so give apt a private copy.
mkdir -p lists/partial debs
chmod 755 .
chown _apt debs
apt=(apt-get -qq -o "Dir::State::lists=$scratch/lists" -o "Dir::Cache=$scratch")
"${apt[@]}" update
wanted=(slurmctld slurmd slurm-client munge iproute2)
missing=$("${apt[@]}" install --simulate --no-install-recommends "${wanted[@]}" | awk '/^Inst/ {print $2}')
(cd debs && "${apt[@]}" download "${wanted[@]}" $missing)

# Like on the real system, files for /bin, /sbin and /lib go under /usr.
for name in bin sbin lib; do
    mkdir -p "usr/$name"
    ln -s "usr/$name" "$name"
done
for package in debs/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink
done
# Create the links that the packages' install scripts would normally create.
for daemon in usr/sbin/*-wlm; do
    ln -sf "${daemon##*/}" "${daemon%-wlm}"
done
rm -rf "${folder:?}/usr"
mv usr "$folder"
touch "$folder/unpacked"
