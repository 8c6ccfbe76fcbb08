//! Finds the local `store`, `overlayd` and `cli` binaries that `cli cluster` installs on the hosts, with one
//! set per CPU architecture.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, anyhow, bail};
use cli_protocol::cluster::files;

/// The position of the CPU architecture in an ELF header (`e_machine` in elf(5)).
const ELF_MACHINE: std::ops::Range<usize> = 18..20;

/// The binaries for one CPU architecture.
pub struct Release {
    /// The architecture, as printed by `uname -m`.
    pub machine: &'static str,
    /// The local paths, in the order of [`files::BINARIES`].
    pub paths: [PathBuf; 3],
    pub sums: [String; 3],
}

/// The binaries for all available architectures.
pub struct Binaries(Vec<Release>);

impl Binaries {
    /// Finds the binaries in these directories. If none is given, uses the running binary and the others in
    /// its directory.
    pub fn find(dirs: &[PathBuf]) -> Result<Self> {
        if dirs.is_empty() {
            let cli = env::current_exe()?;
            let dir = cli.parent().context("cannot determine the directory of this binary")?.to_owned();
            return Ok(Self(vec![Release::new(&dir, cli)?]));
        }
        let release = |dir: &PathBuf| {
            let names = ["cli", "weft-cli"].map(|name| dir.join(name));
            let cli = names.iter().find(|path| path.exists()).unwrap_or(&names[0]);
            Release::new(dir, cli.clone())
        };
        dirs.iter().map(release).collect::<Result<_>>().map(Self)
    }

    /// Returns the binaries of the first architecture, for hosts that cannot be inspected.
    pub fn first(&self) -> &Release {
        &self.0[0]
    }

    /// Returns the binaries for a host whose `uname -m` prints `machine`.
    pub fn for_machine(&self, machine: &str) -> Result<&Release> {
        let found = self.0.iter().find(|release| release.machine == machine);
        found.with_context(|| {
            let available: Vec<&str> = self.0.iter().map(|release| release.machine).collect();
            format!(
                "its CPU architecture is {machine}, but these binaries are for {}: build others with \
                 `packaging/build {machine}`, and pass their directory with --binaries",
                available.join(", ")
            )
        })
    }
}

impl Release {
    fn new(dir: &Path, cli: PathBuf) -> Result<Self> {
        let paths = [dir.join("store"), dir.join("overlayd"), cli];
        let mut sums = [const { String::new() }; 3];
        for (path, sum) in paths.iter().zip(&mut sums) {
            *sum = files::sha256(path).map_err(|error| {
                let path = path.display();
                anyhow!(
                    "{path}: {error}. The hosts get store, overlayd and cli from one directory: `cargo \
                    build` and `cargo install` build them"
                )
            })?;
        }
        let elf = std::fs::read(&paths[2])?;
        // The values are `EM_X86_64` and `EM_AARCH64`, in little-endian order.
        let machine = match elf.get(ELF_MACHINE) {
            Some([62, 0]) => "x86_64",
            Some([183, 0]) => "aarch64",
            _ => bail!("{}: not a binary for x86_64 or aarch64", paths[2].display()),
        };
        Ok(Self { machine, paths, sums })
    }

    /// Returns the path and checksum of `cli`.
    pub fn cli(&self) -> (&Path, &str) {
        let [.., path] = &self.paths;
        let [.., sum] = &self.sums;
        (path, sum)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn each_host_gets_binaries_for_its_architecture() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [("a", 62), ("b", 183)].map(|(name, number)| {
            let dir = dir.path().join(name);
            std::fs::create_dir(&dir).unwrap();
            for program in ["store", "overlayd", "weft-cli"] {
                let head = [&b"\x7fELF"[..], &[0; 14], &[number, 0]].concat();
                std::fs::write(dir.join(program), head).unwrap();
            }
            dir
        });
        let binaries = Binaries::find(&dirs).unwrap();
        assert_eq!(binaries.for_machine("aarch64").unwrap().cli().0, dirs[1].join("weft-cli"));
        let why = binaries.for_machine("riscv64").err().unwrap().to_string();
        assert!(
            why.starts_with("its CPU architecture is riscv64, but these binaries are for x86_64, aarch64"),
            "{why}"
        );
        std::fs::remove_file(dirs[0].join("store")).unwrap();
        assert!(Binaries::find(&dirs).is_err());
    }
}
