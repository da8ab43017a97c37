#!/bin/sh
# Give buildah a substitute for the Dockerfile's base image, on a machine that reaches no registry.
# usage: base-image.sh PREFIX, the folder of a CPython of the base's version that was built on Debian
set -eu
python=${1:?give the folder in which CPython is installed}
name=$(sed -n '1,/^FROM/s/^FROM \([^ ]*\).*/\1/p' "$(dirname "$0")/../../../deploy/docker/Dockerfile")
root=$(mktemp -d)
trap 'rm -rf --one-file-system "$root"' EXIT
chmod 755 "$root"

libraries=libbz2-1.0,libexpat1,libffi8,liblzma5,libncursesw6,libreadline8,libsqlite3-0,libssl3,zlib1g
mmdebstrap --variant=minbase --include="ca-certificates,netbase,tzdata,$libraries" "${name##*-}" "$root"
tar --create --directory "$python" --exclude=test --exclude=tests --exclude=idle_test \
    --exclude=__pycache__ --exclude='site-packages/*' --exclude='*.a' lib |
    tar --extract --directory "$root/usr/local"
cp --no-dereference "$python"/bin/python3* "$root/usr/local/bin"
ln -s python3 "$root/usr/local/bin/python"
ldconfig -r "$root"

container=$(buildah from scratch)
buildah add "$container" "$root" /
buildah config --env LANG=C.UTF-8 \
    --env PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
buildah commit --rm "$container" "$name"
