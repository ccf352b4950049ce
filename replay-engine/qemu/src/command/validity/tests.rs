//! Tests which values of replaced and omitted options a stand-in accepts.

use super::{omitted_paths, omitted_topology};
use crate::command::{Plan, PlanMode, Refusals, Target, plan};
use std::path::PathBuf;

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(String::from).collect()
}

fn plan_in(mode: PlanMode, line: &str) -> Result<Plan, Refusals> {
    plan(&words(line), Target { mode, ..Target::new("10.0.0", "x86_64") })
}

#[test]
fn only_a_stand_in_refuses_what_qemu_rejects() {
    for line in [
        "-display gtkk",
        "-display sdl,zoom-to-fit=on",
        "-display none,foo=1",
        "-accel tcg,thred=multi",
        "-accel tcg,thread=multi -icount 1",
        "-accel kvmm",
        "-accel tcg -enable-kvm",
        "-M accel=tcg -accel tcg",
        "-M q35,accel=tgc",
        "-M accel=kvm,kernel_irqchip=spilt",
        "-no-kvm",
        "-m 128MB",
        "-rtc base=2020-01-01,clock=wm",
        "-icount 1,align=maybe",
        "-icount 1,align=on,sleep=off",
        "-icount 1,rr=record",
        "-overcommit memlock=on",
        "-chardev null,id=c -mon c,mode=controll",
        "-net nic,modell=e1000 -net user",
        "-object iothread",
        "-object rng-random,id=r,file=/dev/urandom",
        "-object memory-backend-memfd,id=m,size=1G,shared=on",
        "-device virtio-scsi-pci,iothread=missing",
        "-drive file=a,cache=nonee",
        "-drive file=a,discard=yes",
        "-drive file=a,aio=native",
        "-drive file=a,cache=none,file.cache.direct=off,aio=native",
        "-drive file=a,detect-zeroes=unmap",
        "-drive file=a,file.cache=none",
        "-drive file=a,file.force-share=on",
        "-drive file=a,format=raw,l2-cache-size=1M",
        "-drive file=a,format=raw,locking=off",
        "-drive file=a,if=pflash,werror=stop",
        "-drive file=a,index=one",
        "-drive file=a,index=1,unit=1",
        "-drive file=a,media=cd",
        "-drive file=a,readonly=1",
        "-drive file=a,serial=s",
        "-drive file=a,if=virtio,index=0 -drive file=b,if=virtio,index=0",
        "-blockdev driver=file,filename=a,node-name=n,cache=none",
        "-blockdev driver=file,filename=a,node-name=n,aio=nativ",
        "-hda a -loadvm s -snapshot",
        "-hda a -loadvm s -drive file=b,snapshot=on",
    ] {
        assert!(plan_in(PlanMode::StandIn, line).is_err(), "{line}");
        assert_eq!(plan_in(PlanMode::Adaptive, line).err(), None, "{line}");
    }
    assert!(plan_in(PlanMode::StandIn, "-sandbox on,spawn=denny").is_err());
}

#[test]
fn stand_in_accepts_valid_values() {
    for line in [
        "-enable-kvm -cpu host -smp 4 -display gtk -m 0.5G",
        "-accel kvm,kernel-irqchip=split -accel tcg,thread=multi,tb-size=64",
        "-accel hvf -accel accel=tcg",
        "-M q35,accel=hvf:kvm:tcg,kernel_irqchip=on",
        "-display gtk,gl=on,zoom-to-fit=off",
        "-display vnc=:1,to=9",
        "-append -display -name -accel",
        "-icount shift=auto,align=off,sleep=off,rr=record,rrfile=log -rtc clock=vm",
        "-sandbox on,obsolete=deny,elevateprivileges=children -overcommit mem-lock=off",
        "-chardev null,id=c -mon chardev=c,mode=readline",
        "-net nic,model=e1000 -net user",
        "-device virtio-scsi-pci,iothread=t -object iothread,id=t,poll-max-ns=0",
        "-object rng-random,filename=/dev/urandom,id=rng0",
        "-object memory-backend-file,id=m,size=1.5G,mem-path=/dev/shm,share=on",
        "-drive file=a,if=virtio,cache=none,aio=native,discard=unmap,detect-zeroes=unmap,werror=stop,",
        "-drive file=a,format=qcow2,l2-cache-size=4M,file.locking=off,index=0 -drive file=b,if=virtio,index=0",
        "-blockdev driver=file,filename=a,node-name=f,aio=native,cache.direct=on,locking=off \
         -blockdev driver=qcow2,node-name=n,file=f,read-only=on,force-share=on",
        "-hda a -loadvm s -drive file=b,media=cdrom,snapshot=on",
    ] {
        assert_eq!(plan_in(PlanMode::StandIn, line).err(), None, "{line}");
    }
}

#[test]
fn lists_what_only_the_host_can_check() {
    assert_eq!(omitted_topology(&words("-smp 1 -append -smp -kernel k")), [""; 0]);
    assert_eq!(omitted_topology(&words("-smp 1 --smp maxcpus=2")), ["1", "maxcpus=2"]);
    let line = words("-mem-path ram -mem-path dir/ram -object rng-random,id=r,filename=seed");
    assert_eq!(omitted_paths(&line), ["seed", "dir"].map(PathBuf::from));
}

#[test]
fn lists_the_images_whose_format_qemu_would_probe_for_writing() {
    let line = "a -cdrom b -drive file=c,format=raw -drive file=d,if=virtio,snapshot=on \
                -drive file=e,if=none,id=x -device ide-cd,drive=x";
    assert_eq!(plan_in(PlanMode::StandIn, line).unwrap().probed_images, ["a", "e"].map(PathBuf::from));
}
