/* An item is a register, at an offset in the area of the registers, or a range of virtual memory. Its value follows it. */

	.set MEMORY, 1
	.set PRINTED, 2
	.macro item name, place, size, flags
0:	.quad \place
	.long \size, \flags
	.ascii "\name"
	.org 0b + 40
	.endm

