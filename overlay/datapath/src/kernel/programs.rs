//! A minimal eBPF loader. It finds a program's section in the embedded ELF object of [`overlay_bpf`],
//! resolves the program's map symbols to file descriptors, and loads it into the kernel.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};

use object::read::elf::ElfFile64;
use object::{LittleEndian, Object as _, ObjectSection as _, ObjectSymbol as _, RelocationTarget};
use overlay_bpf::Pod;

use super::sys::bpf::{self, Instruction, Map, MapKind, MapSpec, ProgramType};

/// The opcode that loads a 64-bit immediate. It occupies two instruction slots.
const LD_IMM64: u8 = 0x18;
/// `BPF_PSEUDO_MAP_FD`: the instruction loads a map.
const PSEUDO_MAP_FD: u8 = 1;
/// `BPF_PSEUDO_MAP_VALUE`: the instruction loads an address inside the map's only value.
const PSEUDO_MAP_VALUE: u8 = 2;

/// Creates a single-entry map that programs read like a global variable, without a lookup. Its symbol must
/// end with `SETTINGS`.
pub(super) fn create_settings_map<T: Pod>(value: T) -> io::Result<Map<u32, T>> {
    let map = Map::create(MapSpec { kind: MapKind::ARRAY, name: "settings", entries: 1 })?;
    map.set(0, value)?;
    Ok(map)
}

/// Loads the program `name`. `maps` gives the map for each symbol.
pub(super) fn load(
    program_type: ProgramType,
    name: &str,
    maps: &[(&str, BorrowedFd<'_>)],
) -> io::Result<OwnedFd> {
    if cfg!(target_endian = "big") {
        return Err(io::Error::other("the programs are compiled for little-endian CPUs"));
    }
    let code =
        relocate(name, maps).map_err(|why| io::Error::other(format!("{name} in programs.o: {why}")))?;
    bpf::load(program_type, name, &code)
}

/// Returns the program's instructions with its map references resolved.
fn relocate(
    name: &str,
    maps: &[(&str, BorrowedFd<'_>)],
) -> Result<Vec<Instruction>, Box<dyn std::error::Error>> {
    let object = ElfFile64::<LittleEndian>::parse(overlay_bpf::OBJECT)?;
    let section = object.section_by_name(&format!("program/{name}")).ok_or("no such program")?;
    let mut code: Vec<Instruction> = section.data()?.as_chunks().0.to_vec();
    for (offset, relocation) in section.relocations() {
        let RelocationTarget::Symbol(symbol) = relocation.target() else {
            return Err("a relocation has no symbol".into());
        };
        let symbol = object.symbol_by_index(symbol)?.name()?;
        // Any other symbol is a function that was not inlined, such as one that panics.
        let (_, map) =
            maps.iter().find(|(name, _)| *name == symbol).ok_or(format!("{symbol} is not a map"))?;
        let Some([first @ [LD_IMM64, ..], second, ..]) = code.get_mut(usize::try_from(offset / 8)?..) else {
            return Err(format!("{symbol} is not loaded as an address").into());
        };
        first[1] |= if symbol.ends_with("SETTINGS") { PSEUDO_MAP_VALUE << 4 } else { PSEUDO_MAP_FD << 4 };
        // The compiler has put the offset within the value into the first immediate. The kernel expects it in
        // the second, and the map's descriptor in the first.
        second[4..].copy_from_slice(&first[4..]);
        first[4..].copy_from_slice(&map.as_raw_fd().to_le_bytes());
    }
    Ok(code)
}

#[cfg(test)]
mod tests {
    #[test]
    fn compiled_programs_are_up_to_date() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../bpf/build");
        let checked =
            std::process::Command::new(script).arg("--check").output().expect("the build script must run");
        assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    }
}
