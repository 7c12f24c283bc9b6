#!/usr/bin/env bash
# What the scripts share that boot a guest under QEMU's software emulation. They source this file.

give_up() { echo "tests/scripts/${0##*/}: $*" >&2; exit 2; }

# need PROGRAM:PACKAGE…: installs the packages whose programs are missing.
need() {
  local pair missing=()
  for pair in "$@"; do command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}"); done
  [ ${#missing[@]} -gt 0 ] || return 0
  command -v apt-get >/dev/null || give_up "missing: ${missing[*]}; there is no apt-get here, so install them by hand"
  apt-get -qq update || true
  # A machine with newer qemu tools from another source must not stop us.
  DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends --allow-downgrades install "${missing[@]}" >/dev/null
}

# too_new PROGRAM…: whether one of them needs a later glibc than Debian 12's 2.36.
too_new() { grep -qaE 'GLIBC_2\.(3[7-9]|[4-9][0-9])' "$@"; }
need_debian_12() {
  if too_new "$@"; then give_up "the guest runs Debian 12, and $* needs a later glibc. Build on Debian 12"; fi
}

# build_guest DIR SUITE PACKAGES: makes DIR/vmlinuz, DIR/initrd and the tree DIR/root, which runs /usr/local/sbin/proof after its boot.
build_guest() {
  local root=$1/root proxies=() line unit
  echo "guest: mmdebstrap $2 (once)"
  rm -rf "$1"
  mkdir -p "$1"
  # mmdebstrap does not ask the machine for its proxies.
  while read -r line; do proxies+=("--aptopt=${line%;}"); done < <(apt-config dump Acquire 2>/dev/null | grep -i '::proxy "' || true)
  # shellcheck disable=SC2016 # mmdebstrap expands $1 in its hooks
  mmdebstrap --quiet --variant=minbase "${proxies[@]}" \
    --include="systemd,systemd-sysv,udev,kmod,procps,linux-image-cloud-amd64,initramfs-tools,zstd,$3" \
    --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' \
    --setup-hook='mkdir -p "$1/etc/initramfs-tools/conf.d"; echo MODULES=list >"$1/etc/initramfs-tools/conf.d/proof"' \
    --customize-hook='printf "virtio_pci\nvirtio_blk\next4\n" >>"$1/etc/initramfs-tools/modules"' \
    --customize-hook='chroot "$1" update-initramfs -u -k all >/dev/null' \
    "$2" "$root" ${MUSTER_LAB_MIRROR:+"$MUSTER_LAB_MIRROR"}
  cp "$root"/boot/vmlinuz-* "$1/vmlinuz"
  cp "$root"/boot/initrd.img-* "$1/initrd"
  echo guest >"$root/etc/hostname"
  for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service fstrim.timer \
    systemd-timesyncd.service getty@tty1.service serial-getty@ttyS0.service systemd-networkd.service systemd-resolved.service; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit"
  done
  cat >"$root/etc/systemd/system/proof.service" <<'F'
[Unit]
After=multi-user.target swap.target systemd-sysctl.service systemd-modules-load.service
[Service]
Type=oneshot
ExecStart=/usr/local/sbin/proof
StandardOutput=journal+console
[Install]
WantedBy=graphical.target
F
  mkdir -p "$root/etc/systemd/system/graphical.target.wants"
  ln -s ../proof.service "$root/etc/systemd/system/graphical.target.wants/proof.service"
  ln -sf /lib/systemd/system/graphical.target "$root/etc/systemd/system/default.target"
}

passed=0 failed=0
check() { # WORDS COMMAND…
  local words=$1
  shift
  if "$@" >/dev/null; then
    passed=$((passed + 1))
    echo "ok   $words"
  else
    failed=$((failed + 1))
    echo "FAIL $words"
  fi
}
