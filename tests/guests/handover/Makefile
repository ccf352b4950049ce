# The suite that the CI jobs of docs/handover.md run. FAILS=-DFAILS makes one of its two tests fail.
CC = arm-linux-gnueabihf-gcc -g -mcpu=cortex-m3 -mfloat-abi=soft -ffreestanding -nostdlib -static -fno-pic -no-pie \
	-Wl,--build-id=none,-n,-ereset,--section-start=.vectors=0,-Ttext=0x100,-Tbss=0x20000000
QEMU = qemu-system-arm -M mps2-an385 -display none -nic none -semihosting -kernel

test:
	mkdir -p build
	cd build && $(CC) ../firmware.c -o good.elf && $(CC) $(FAILS) ../firmware.c -o bad.elf
	$(QEMU) build/good.elf
	$(QEMU) build/bad.elf
