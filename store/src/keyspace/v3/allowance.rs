//! Limits the memory that building one response takes. A read is charged for each record that it selects, so
//! it is refused before it has loaded any value.

use super::V3Refusal;

/// The memory that a response takes while it is loaded and encoded.
#[derive(Debug, Clone, Copy)]
pub struct ResponseFormat {
    /// The memory of the structures that describe one key-value pair.
    bytes_per_record: usize,
    /// How many copies of the keys and values exist at the same time.
    copies: usize,
}

impl ResponseFormat {
    /// The loaded records, and the encoded message.
    pub const PROTOBUF: ResponseFormat = ResponseFormat { bytes_per_record: 320, copies: 2 };
    /// The gateway also decodes the message by reflection, and writes it in base64.
    pub const JSON: ResponseFormat = ResponseFormat { bytes_per_record: 1280, copies: 4 };
}

/// The memory that one response may still take.
#[derive(Debug, Clone, Copy)]
pub struct Allowance {
    bytes: usize,
    format: ResponseFormat,
}

impl Allowance {
    /// The allowance of the store's own reads, whose size does not depend on a client's request.
    pub const UNLIMITED: Allowance = Allowance::new(usize::MAX, ResponseFormat::PROTOBUF);

    /// Allows a response in this format to take `bytes` of memory.
    pub const fn new(bytes: usize, format: ResponseFormat) -> Allowance {
        Allowance { bytes, format }
    }

    /// Charges for a number of records that have `encoded_bytes` together.
    ///
    /// # Errors
    /// Returns [`V3Refusal::ResponseTooLarge`] if they do not fit.
    pub fn charge(&mut self, records: usize, encoded_bytes: usize) -> Result<(), V3Refusal> {
        let ResponseFormat { bytes_per_record, copies } = self.format;
        let needed =
            records.saturating_mul(bytes_per_record).saturating_add(encoded_bytes.saturating_mul(copies));
        self.bytes = self.bytes.checked_sub(needed).ok_or(V3Refusal::ResponseTooLarge)?;
        Ok(())
    }

    /// Returns the number of records without keys and values that would still fit.
    pub(super) fn max_records(self) -> usize {
        self.bytes / self.format.bytes_per_record
    }
}
