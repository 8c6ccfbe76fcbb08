//! The name of a network device, which can be copied without an allocation.

use std::fmt;

/// The name of a network device.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DeviceName([u8; 15]);

impl DeviceName {
    /// Truncates `name` to the kernel's limit.
    pub fn new(name: &str) -> Self {
        let mut bytes = [0; 15];
        for (byte, name_byte) in bytes.iter_mut().zip(name.bytes()) {
            *byte = name_byte;
        }
        Self(bytes)
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }
}

impl fmt::Display for DeviceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for DeviceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
