#!/bin/sh
# Builds a small image from this machine's executables, so that no registry is needed.
# With a Dockerfile this would be: docker build -t NAME . && docker save -o image.tar NAME
set -eu
[ ! -e image.tar ] || exit 0
programs="/bin/sh /bin/cat /bin/sleep /usr/bin/curl"
libraries=$(ldd $programs | grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u)
# The tar needs entries for the directories: Docker 20.10 creates missing ones so that only root can enter them.
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
cp --parents --dereference $programs $libraries "$root"
chmod -R u+w,a+rX "$root"
tar -c -C "$root" . | docker import - longshore-example:1
docker save -o image.tar longshore-example:1
