#!/bin/bash
# Usage: image.sh NAME ARCHIVE PROGRAM...
# Writes an archive for `docker load`, without root or an engine. The image has busybox and the
# programs in /bin, and their libraries in /lib. The first program is its entry point.
set -euo pipefail
if (($# < 3)); then
  echo "usage: $0 NAME ARCHIVE PROGRAM..." >&2
  exit 2
fi
name=$1 archive=$2
shift 2
PATH=$(dirname "$(realpath "$0")")/../../.tools/busybox/usr/bin:$PATH
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

mkdir -p "$root"/{bin,etc,lib,root}
mkdir -m 1777 "$root/tmp"
echo root:x:0:0::/root:/bin/sh >"$root/etc/passwd"
echo root:x:0: >"$root/etc/group"
for program in busybox "$@"; do
  if ! path=$(type -P "$program"); then
    echo "the image $name needs the program $program" >&2
    exit 1
  fi
  install "$path" "$root/bin"
  # ldd fails for scripts and static programs.
  { ldd "$path" 2>/dev/null || true; } | while read -r library _ file _; do
    if [[ $library == /* ]]; then # the loader
      install -D "$library" "$root$library"
    elif [[ $file == /* ]]; then
      install "$file" "$root/lib"
    fi
  done
done
for applet in $(busybox --list); do
  [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"
done

tar -C "$root" --owner 0 --group 0 -cf "$work/layer.tar" .
cat >"$work/config.json" <<END
{
  "os": "linux",
  "architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')",
  "config": {"Entrypoint": ["/bin/${1##*/}"], "Env": ["PATH=/usr/local/bin:/bin"]},
  "history": [{"created_by": "image.sh", "created": "2000-01-01T00:00:00Z"}],
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -c -64)"]}
}
END
cat >"$work/manifest.json" <<END
[{"Config": "config.json", "RepoTags": ["$name"], "Layers": ["layer.tar"]}]
END
tar -C "$work" -c manifest.json config.json layer.tar >"$archive"
