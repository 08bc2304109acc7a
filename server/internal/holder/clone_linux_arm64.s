#include "textflag.h"

#define SYS_clone 220
#define SYS_exit 93

// NEXT points to the next call of the child.
#define NEXT R9

// func clone(flags uintptr, first *call) int
TEXT ·clone(SB), NOSPLIT, $0-24
	MOVD flags+0(FP), R0
	MOVD first+8(FP), NEXT // the child inherits the registers
	MOVD $0, R1            // it gets no stack of its own
	MOVD $SYS_clone, R8
	SVC
	CBZ  R0, child
	MOVD R0, ret+16(FP)
	RET

	// Make the call at NEXT, and continue with the next one unless it has failed.
child:
	MOVD 0(NEXT), R8
	MOVD 8(NEXT), R0
	MOVD 16(NEXT), R1
	MOVD 24(NEXT), R2
	SVC
	ADD  $32, NEXT
	CMP  $0, R0
	BGE  child

	// Exit with the errno. The child must never return to Go.
exit:
	NEG  R0, R0
	MOVD $SYS_exit, R8
	SVC
	B    exit
