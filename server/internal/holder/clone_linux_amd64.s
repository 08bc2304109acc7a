#include "textflag.h"

#define SYS_clone 56
#define SYS_exit 60

// func clone(flags uintptr, first *call) int
TEXT ·clone(SB), NOSPLIT, $0-24
	MOVQ flags+0(FP), DI
	MOVQ first+8(FP), R12 // the child inherits the registers
	MOVQ $0, SI           // it gets no stack of its own
	MOVQ $SYS_clone, AX
	SYSCALL
	CMPQ AX, $0
	JEQ  child
	MOVQ AX, ret+16(FP)
	RET

	// Make the call at R12, and continue with the next one unless it has failed.
child:
	MOVQ 0(R12), AX
	MOVQ 8(R12), DI
	MOVQ 16(R12), SI
	MOVQ 24(R12), DX
	SYSCALL
	ADDQ $32, R12
	CMPQ AX, $0
	JGE  child

	// Exit with the errno. The child must never return to Go.
exit:
	NEGQ AX
	MOVQ AX, DI
	MOVQ $SYS_exit, AX
	SYSCALL
	JMP  exit
