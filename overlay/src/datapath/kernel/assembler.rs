//! Writes BPF programs in the kernel's own format (`linux/bpf.h`, `struct bpf_insn`), so that neither a BPF compiler nor a
//! file at run time is needed. Jumps go to labels.
//!
//! A program sets all bytes of the stack that it reads, also those that a helper fills in. Without that, newer kernels load it only for a
//! process with `CAP_PERFMON`, which the packaged service does not have.

use std::os::fd::{AsRawFd as _, BorrowedFd};

/// `struct bpf_insn`: opcode, registers (destination low), offset, immediate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Instruction {
    opcode: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

/// One of the machine's eleven registers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Register(u8);

/// Results of helpers, and of the program.
pub(super) const R0: Register = Register(0);
/// Arguments of helpers, which do not keep them. The first is the program's own at its start.
pub(super) const R1: Register = Register(1);
pub(super) const R2: Register = Register(2);
pub(super) const R3: Register = Register(3);
pub(super) const R4: Register = Register(4);
pub(super) const R5: Register = Register(5);
/// Kept by helpers.
pub(super) const R6: Register = Register(6);
pub(super) const R7: Register = Register(7);
pub(super) const R8: Register = Register(8);
/// The end of the stack; only read.
pub(super) const STACK: Register = Register(10);

/// How much memory an instruction reads or writes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Size {
    Byte = 0x10,
    Word = 0x00,
    Double = 0x18,
}

/// Arithmetic with 64 bits (`BPF_ALU64`).
#[derive(Debug, Clone, Copy)]
pub(super) enum Math {
    Add = 0x00,
    Or = 0x40,
    And = 0x50,
    Set = 0xb0,
}

/// When a jump is taken; numbers have no sign.
#[derive(Debug, Clone, Copy)]
pub(super) enum If {
    Equal = 0x10,
    Differs = 0x50,
}

/// A place in a program that jumps go to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Label(usize);

/// A program as it grows.
#[derive(Debug, Default)]
pub(super) struct BpfAssembler {
    code: Vec<Instruction>,
    /// Jumps, and where they go.
    jumps: Vec<(usize, Label)>,
    places: Vec<usize>,
}

const REGISTER: u8 = 0x08;
const LOAD: u8 = 0x61;
const STORE: u8 = 0x63;
const STORE_NUMBER: u8 = 0x62;
const ATOMIC: u8 = 0xc3;
const MATH: u8 = 0x07;
const JUMP: u8 = 0x05;
const TO_NETWORK_ORDER: u8 = 0xdc;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
/// Two instructions: from register 1 the value is a map's file number.
const LOAD_WIDE: u8 = 0x18;
const MAP: Register = Register(1);

impl BpfAssembler {
    fn put(&mut self, opcode: u8, to: Register, from: Register, offset: i16, immediate: i32) -> &mut Self {
        self.code.push(Instruction { opcode, registers: to.0 | (from.0 << 4), offset, immediate });
        self
    }

    pub(super) fn load(&mut self, size: Size, to: Register, from: Register, offset: i16) -> &mut Self {
        self.put(LOAD | size as u8, to, from, offset, 0)
    }

    pub(super) fn store(&mut self, size: Size, to: Register, offset: i16, from: Register) -> &mut Self {
        self.put(STORE | size as u8, to, from, offset, 0)
    }

    /// Writes a number to memory.
    pub(super) fn store_number(&mut self, size: Size, to: Register, offset: i16, number: i32) -> &mut Self {
        self.put(STORE_NUMBER | size as u8, to, R0, offset, number)
    }

    /// Adds to 64 bits of memory that others add to as well.
    pub(super) fn count(&mut self, to: Register, offset: i16, from: Register) -> &mut Self {
        self.put(ATOMIC | Size::Double as u8, to, from, offset, 0)
    }

    pub(super) fn math(&mut self, math: Math, to: Register, number: i32) -> &mut Self {
        self.put(MATH | math as u8, to, R0, 0, number)
    }

    pub(super) fn math_with(&mut self, math: Math, to: Register, from: Register) -> &mut Self {
        self.put(MATH | REGISTER | math as u8, to, from, 0, 0)
    }

    /// Turns the lowest 16 or 32 bits into network order, or back, and clears the others.
    pub(super) fn swap(&mut self, to: Register, bits: i32) -> &mut Self {
        self.put(TO_NETWORK_ORDER, to, R0, 0, bits)
    }

    pub(super) fn map(&mut self, to: Register, map: BorrowedFd<'_>) -> &mut Self {
        self.put(LOAD_WIDE, to, MAP, 0, map.as_raw_fd()).put(0, R0, R0, 0, 0)
    }

    /// Calls a helper by its number in `enum bpf_func_id`.
    pub(super) fn call(&mut self, helper: i32) -> &mut Self {
        self.put(CALL, R0, R0, 0, helper)
    }

    pub(super) fn exit(&mut self) -> &mut Self {
        self.put(EXIT, R0, R0, 0, 0)
    }

    /// A label whose place is still to come.
    pub(super) fn label(&mut self) -> Label {
        self.places.push(usize::MAX);
        Label(self.places.len() - 1)
    }

    pub(super) fn here(&mut self, label: Label) -> &mut Self {
        self.places[label.0] = self.code.len();
        self
    }

    pub(super) fn jump_always(&mut self, to: Label) -> &mut Self {
        self.jumps.push((self.code.len(), to));
        self.put(JUMP, R0, R0, 0, 0)
    }

    /// Jumps when a register compares so with a number.
    pub(super) fn jump(&mut self, condition: If, register: Register, number: i32, to: Label) -> &mut Self {
        self.jumps.push((self.code.len(), to));
        self.put(JUMP | condition as u8, register, R0, 0, number)
    }

    /// Jumps when a register compares so with another.
    pub(super) fn jump_with(
        &mut self,
        condition: If,
        one: Register,
        other: Register,
        to: Label,
    ) -> &mut Self {
        self.jumps.push((self.code.len(), to));
        self.put(JUMP | REGISTER | condition as u8, one, other, 0, 0)
    }

    /// The program.
    ///
    /// # Panics
    /// When a jump goes to a label without a place, or backwards: the kernel would refuse it.
    pub(super) fn finish(mut self) -> Vec<Instruction> {
        for (at, label) in self.jumps {
            let distance = self.places[label.0].checked_sub(at + 1).and_then(|far| i16::try_from(far).ok());
            self.code[at].offset = distance.expect("labels stand behind the jumps to them");
        }
        self.code
    }
}

/// Offsets in `struct __sk_buff`.
pub(super) mod packet {
    pub(in crate::datapath::kernel) const LENGTH: i16 = 0;
    /// Bytes and number of its segments, as on the wire.
    pub(in crate::datapath::kernel) const WIRE_BYTES: i16 = 160;
    pub(in crate::datapath::kernel) const SEGMENTS: i16 = 164;
}

/// `enum bpf_func_id`.
pub(super) mod helper {
    pub(in crate::datapath::kernel) const LOOK_UP: i32 = 1;
    pub(in crate::datapath::kernel) const TUNNEL: i32 = 20;
    pub(in crate::datapath::kernel) const SET_TUNNEL: i32 = 21;
    pub(in crate::datapath::kernel) const REDIRECT: i32 = 23;
    pub(in crate::datapath::kernel) const LOAD_BYTES: i32 = 26;
    pub(in crate::datapath::kernel) const LOAD_BYTES_RELATIVE: i32 = 68;
    pub(in crate::datapath::kernel) const SELECT_SOCKET: i32 = 82;
}

/// `TC_ACT_SHOT`, and `TC_ACT_UNSPEC`: the packet goes on as if there were no program.
pub(super) const DROP: i32 = 2;
pub(super) const GO_ON: i32 = -1;

impl BpfAssembler {
    /// Looks up the key that lies in this place of the stack. The result's address is in register 0.
    pub(super) fn look_up(&mut self, map: BorrowedFd<'_>, key: i16, missing: Label) -> &mut Self {
        self.map(R1, map)
            .math_with(Math::Set, R2, STACK)
            .math(Math::Add, R2, key.into())
            .call(helper::LOOK_UP)
            .jump(If::Equal, R0, 0, missing)
    }

    /// Copies so many bytes of the packet, which register 6 has, from the offset in register 2 to this place of the stack.
    pub(super) fn read(&mut self, to: i16, bytes: i32, too_short: Label) -> &mut Self {
        self.math_with(Math::Set, R1, R6)
            .math_with(Math::Set, R3, STACK)
            .math(Math::Add, R3, to.into())
            .math(Math::Set, R4, bytes)
            .call(helper::LOAD_BYTES)
            .jump(If::Differs, R0, 0, too_short)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_the_kernels() {
        assert_eq!(size_of::<Instruction>(), 8);
        let mut program = BpfAssembler::default();
        let end = program.label();
        program
            .load(Size::Word, R2, R1, 76)
            .jump_with(If::Equal, R2, R3, end)
            .count(R8, 24, R2)
            .here(end)
            .exit();
        let written: Vec<_> =
            program.finish().iter().map(|i| (i.opcode, i.registers, i.offset, i.immediate)).collect();
        let expected = [(0x61, 0x12, 76, 0), (0x1d, 0x32, 1, 0), (0xdb, 0x28, 24, 0), (0x95, 0, 0, 0)];
        assert_eq!(written, expected);
    }
}
