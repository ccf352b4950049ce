# Packages of Debian for any architecture, unpacked and not installed. apt has lists and a cache of its own in $work, so
# that the system's stay as they are and root is not needed. To be sourced.

packages_of() { # architecture, suites, their keys
    mkdir -p "$work"/apt/{state/lists/partial,cache/archives/partial,empty} "$work/debs"
    touch "$work/apt/status"
    # What is here replaces what the system's apt.conf says. Without translations and the like.
    cat > "$work/apt/apt.conf" <<CONF
APT::Architecture "$1";
APT::Architectures { "$1"; };
APT::Sandbox::User "root";
Dir::Etc::sourcelist "$work/apt/sources.list";
Dir::Etc::sourceparts "$work/apt/empty";
Dir::State "$work/apt/state";
Dir::State::status "$work/apt/status";
Dir::Cache "$work/apt/cache";
CONF
    export APT_CONFIG="$work/apt/apt.conf"
    local suite
    for suite in $2; do
        echo "deb [arch=$1 signed-by=$3 target=Packages] http://deb.debian.org/debian $suite main"
    done > "$work/apt/sources.list"
    apt-get update -qq --error-on=any > "$work/said" 2>&1
}

unpack() { # package, directory below $work
    (cd "$work/debs" && apt-get download -qq "$1") > "$work/said" 2>&1 || return
    basename "$work"/debs/*.deb >> "$work/packages"
    mkdir "$work/$2"
    dpkg-deb -x "$work"/debs/*.deb "$work/$2" && rm "$work"/debs/*.deb
}

# A kernel's module into $root/modules, behind those that it says it needs; what the kernel has built in is no file.
# $work/modules has the names of all.
module() { # name
    local name=${1//-/_} file needed
    file=$(grep -E "/${name//_/[-_]}\.ko(\.xz)?$" "$work/modules" | head -1) || true
    if [ -z "$file" ] || [ -e "$root/modules/$name.ko" ]; then return 0; fi
    case "$file" in *.xz) xz -dc "$file" ;; *) cat "$file" ;; esac > "$root/modules/$name.ko"
    for needed in $(tr '\0' '\n' < "$root/modules/$name.ko" |
        sed -n -e 's/^depends=//p' -e 's/^softdep=pre: //p' | tr ',' ' '); do
        module "$needed"
    done
    echo "$name" >> "$root/modules/order"
}

# An /init that loads the modules, writes to its disk, wants a line typed and computes; all of it as an archive.
initramfs() { # directory with busybox and modules, file
    cat > "$1/init" <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t devtmpfs dev /dev; mount -t sysfs sys /sys
for module in $(cat /modules/order); do
    insmod /modules/$module.ko
done
echo "guest: up"
if [ -b /dev/vda ]; then
    for i in 1 2 3; do
        dd if=/dev/urandom of=/dev/vda bs=4k count=32 seek=$((i * 64)) conv=fsync 2>/dev/null
        echo "guest: block $i $(dd if=/dev/vda bs=4k count=32 skip=$((i * 64)) 2>/dev/null | sha256sum)"
    done
fi
case "$(cat /proc/cmdline)" in *noline*) ;; *)
echo "guest: type a line"
read line
echo "guest: you typed $line";;
esac
rounds=6
case "$(cat /proc/cmdline)" in *rounds=*) rounds=$(sed 's/.*rounds=\([0-9]*\).*/\1/' /proc/cmdline);; esac
i=0
while [ $i -lt $rounds ]; do
    i=$((i + 1))
    echo "guest: $i $(head -c 400000 /bin/busybox | sha256sum)"
done
case "$(cat /proc/cmdline)" in *idle=*) sleep $(sed 's/.*idle=\([0-9]*\).*/\1/' /proc/cmdline);; esac
echo "guest: done"
poweroff -f
INIT
    chmod +x "$1/init"
    # The same times and order every time: the same guest gives the same initramfs.
    find "$1" -exec touch -h -d @0 {} +
    (cd "$1" && find . | LC_ALL=C sort | cpio --quiet -o -H newc -R 0:0 --renumber-inodes --ignore-devno) > "$2"
}
