/* The firmware of a PC. It runs in 64-bit mode, and enters the mode of the instructions with iretq. */

	.set TABLES, 0x1000		/* Four page tables, starting with that of the fifth level. */
	.set WINDOW, 61			/* The entry of the top table through which this code sees the first 2 MiB. */
	.set IDT, 0x5000
	.set TSS, 0x6000
	.set STATE, 0x8000		/* The registers: the area of xsave, and then the following. */
	.set GENERAL, STATE + 0x400	/* rax to r15 without rsp, the trap, its error code, and the frame of iretq. */
	.set TRAP, STATE + 0x478
	.set RIP, STATE + 0x488
	.set RFLAGS, STATE + 0x498
	.set FRAME_END, STATE + 0x4b0
	.set CR2, STATE + 0x4b0
	.set CR4, STATE + 0x4b8
	.set FS_BASE, STATE + 0x4c0
	.set GS_BASE, STATE + 0x4c8
	.set NEXT_PAGE, STATE + 0x4d0
	.set GDT, STATE + 0x500		/* Null, this code, the TSS, es, cs, ss, ds, fs and gs. */
	.set ROM, 0xf0000
	.set ITEMS, ROM + 0x1000
	.set CODE64, 0x00af9b000000ffff

	.code16
start:	mov $0xff, %al			/* Mask all interrupts. */
	out %al, $0x21
	mov $TABLES, %ebx
	.rept 3
	lea 0x1007(%ebx), %eax
	mov %eax, (%bx)
	mov %eax, WINDOW * 8(%bx)
	add $0x1000, %ebx
	.endr
	movl $0x83, (%bx)
	mov %cs:ITEMS - ROM + 40, %eax	/* The first item is cr4. Its bit 12 selects five levels. */
	mov %eax, %cr4
	mov $TABLES, %ebx
	mov $WINDOW << 16, %ebp
	test $0x1000, %eax
	jnz 1f
	mov $TABLES + 0x1000, %ebx
	mov $WINDOW << 7, %ebp
1:	mov %ebx, %cr3
	mov $0xc0000080, %ecx
	mov $0x100, %eax
	xor %edx, %edx
	wrmsr
	lgdtl %cs:boot_gdt - start
	mov $0x80000033, %eax
	mov %eax, %cr0
	ljmpl $8, $ROM + long - start
boot_gdt:
	.word 15
	.long ROM + boot_gdt - start
	.word 0
	.quad CODE64

	.code64
long:	shl $32, %rbp			/* From here on, rbp is the address of the window. */
	lea ROM + high - start(%rbp), %rax
	jmp *%rax
high:	mov %cr3, %rax
	movq $0, (%rbp, %rax)
	mov %rax, %cr3
	lea STATE(%rbp), %rsp
	movq $0x100000, NEXT_PAGE(%rbp)

	lea ITEMS(%rbp), %r8		/* Load the items. */
1:	xor %r9d, %r9d
2:	call locate
	mov 40(%r8, %r9), %al
	mov %al, (%rdi)
	inc %r9d
	cmp 8(%r8), %r9d
	jne 2b
	call next
	jnz 1b

	lea IDT(%rbp), %rdi		/* Send each exception to its stub, with the frame in the registers' place. */
	mov $ROM + stubs - start, %ebx
1:	mov $0x000fee0100080000, %rax
	mov %bx, %ax
	mov %rax, (%rdi)
	lea (%rbp), %rax
	shr $32, %rax
	mov %rax, 8(%rdi)
	cmp $ROM + trap - 16 - start, %ebx	/* The last stub also serves the vectors from 32. */
	je 2f
	add $16, %ebx
2:	add $16, %rdi
	cmp $IDT + 4096, %edi
	jne 1b
	lea FRAME_END(%rbp), %rdi
	mov %rdi, TSS + 36(%rbp)
	mov %rax, GDT + 24(%rbp)
	mov $0x890000000067 + (TSS << 16), %rax
	mov %rax, GDT + 16(%rbp)
	mov $CODE64, %rax
	mov %rax, GDT + 8(%rbp)
	lea GDT(%rbp), %rax
	push %rax
	pushw $0xfff
	lgdt (%rsp)
	lea IDT(%rbp), %rax
	mov %rax, 2(%rsp)
	lidt (%rsp)
	mov $0x10, %eax
	ltr %ax

	mov $0x20, %eax
	mov %eax, %es
	mov $0x38, %eax
	mov %eax, %ds
	mov $0x40, %eax
	mov %eax, %fs
	mov $0x48, %eax
	mov %eax, %gs
	mov $0xc0000100, %ecx
	mov FS_BASE(%rbp), %eax
	mov FS_BASE + 4(%rbp), %edx
	wrmsr
	inc %ecx
	mov GS_BASE(%rbp), %eax
	mov GS_BASE + 4(%rbp), %edx
	wrmsr

	fxrstor64 STATE(%rbp)
	testl $0x40000, CR4(%rbp)
	jz 1f
	mov $0xd, %eax			/* Turn on AVX if the CPU has it, and load the upper halves. */
	xor %ecx, %ecx
	cpuid
	and $7, %eax
	xor %ecx, %ecx
	xor %edx, %edx
	xsetbv
	mov %eax, STATE + 512(%rbp)
	mov $4, %eax
	xrstor STATE(%rbp)
1:	lea GENERAL(%rbp), %rsp
	.irp r, rax, rbx, rcx, rdx, rsi, rdi, rbp, r8, r9, r10, r11, r12, r13, r14, r15
	pop %\r
	.endr
	add $16, %rsp
	iretq

	.org 0x400
stubs:	.set vector, 0
	.rept 32
	.if !(0x60227d00 >> vector & 1)	/* The exception has no error code. */
	push $0
	.endif
	push $vector
	jmp trap
	.set vector, vector + 1
	.org stubs + 16 * vector
	.endr

trap:	.irp r, r15, r14, r13, r12, r11, r10, r9, r8, rbp, rdi, rsi, rdx, rcx, rbx, rax
	push %\r
	.endr
	lea -GENERAL(%rsp), %rbp
	lea STATE(%rbp), %rsp
	andl $~0x10000, RFLAGS(%rbp)	/* Ignore the resume flag. */
	cmpb $3, TRAP(%rbp)		/* The code has ended before the int3. */
	jne 1f
	decq RIP(%rbp)
1:	mov %cr2, %rax
	mov %rax, CR2(%rbp)
	fxsave64 STATE(%rbp)
	testl $0x40000, CR4(%rbp)
	jz 1f
	mov $4, %eax
	xor %edx, %edx
	xsave STATE(%rbp)

1:	lea ITEMS(%rbp), %r8		/* Print the items. */
1:	testb $PRINTED, 12(%r8)
	jz 4f
	lea 16(%r8), %r9
2:	mov (%r9), %bl
	call print
	inc %r9
	cmpb $0, (%r9)
	jne 2b
	mov $'=', %bl
	call print
	mov 8(%r8), %r9d
3:	dec %r9d
	call locate
	mov (%rdi), %bl
	shr $4, %bl
	call digit
	mov (%rdi), %bl
	call digit
	test %r9d, %r9d
	jnz 3b
	mov $'\n', %bl
	call print
4:	call next
	jnz 1b
	mov $0xfe, %al			/* Reset the machine, which ends QEMU. */
	out %al, $0x64
1:	jmp 1b

/* Prints the low four bits of bl, or all of bl. */
digit:	and $15, %bl
	add $'0', %bl
	cmp $'9', %bl
	jbe print
	add $'a' - '9' - 1, %bl
print:	mov $0x3fd, %edx
	in %dx, %al
	test $0x20, %al
	jz print
	mov $0x3f8, %edx
	mov %bl, %al
	out %al, %dx
	ret

/* Moves r8 to the next item. Sets the zero flag after the last. */
next:	mov 8(%r8), %eax
	lea 47(%r8, %rax), %r8
	and $~7, %r8
	cmpl $0, 8(%r8)
	ret

/* Returns in rdi the place of byte r9 of the item r8. Maps a new page if it needs one. */
locate:	mov (%r8), %rsi
	add %r9, %rsi
	lea STATE(%rbp, %rsi), %rdi
	testb $MEMORY, 12(%r8)
	jz 4f
	mov %cr3, %rdi
	mov $39, %ecx
	cmp $TABLES, %edi
	jne 1f
	mov $48, %ecx
1:	mov %rsi, %rax
	shr %cl, %rax
	and $511, %eax
	add %rbp, %rdi
	lea (%rdi, %rax, 8), %rdx
	cmpq $0, (%rdx)
	jne 3f
	mov NEXT_PAGE(%rbp), %rdi
	addq $4096, NEXT_PAGE(%rbp)
	lea 7(%rdi), %rax
	mov %rax, (%rdx)
	cmp $12, %ecx
	jne 3f
	add %rbp, %rdi
	mov $4096, %eax
2:	movl $0xcccccccc, -4(%rdi, %rax)	/* int3 */
	sub $4, %eax
	jnz 2b
3:	mov (%rdx), %rdi
	and $~4095, %rdi
	sub $9, %ecx
	cmp $3, %ecx
	jne 1b
	and $4095, %esi
	add %rsi, %rdi
	add %rbp, %rdi
4:	ret
