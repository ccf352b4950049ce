# Builds the example firmware for docs/tutorial.md. The board's RAM starts at 0x80000000.
firmware.elf: firmware.c
	riscv64-unknown-elf-gcc -g -O0 -march=rv64imac_zicsr -mabi=lp64 -mcmodel=medany -ffreestanding -nostdlib \
	    -Wl,-n,-Ttext=0x80000000,--no-relax,--no-warn-rwx-segments -o $@ $<
