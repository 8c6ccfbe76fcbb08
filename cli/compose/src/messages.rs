//! Removes the contents of environment files from Compose's error messages, which end up in the logs of CI.

/// The start of Compose's errors about an environment file.
const UNREADABLE: &str = "failed to read ";
/// The words after which Compose quotes a line of such a file, and the text that replaces both.
const QUOTATIONS: [(&str, &str); 3] = [
    (" in variable name ", " in a variable's name"),
    ("unterminated quoted value ", "unterminated quoted value"),
    ("Invalid template: ", "a value has an invalid `${`: put that value in single quotes"),
];

/// Returns Compose's messages without the lines of environment files that they quote.
pub fn without_secrets(messages: &str) -> String {
    let lines: Vec<String> = messages.lines().map(without_quotation).collect();
    lines.join("\n")
}

fn without_quotation(line: &str) -> String {
    // The quoted text may itself contain the words of another error, so the first match counts.
    let matches = QUOTATIONS.iter().filter_map(|(words, replacement)| Some((line.find(words)?, replacement)));
    match matches.min() {
        Some((start, replacement)) if line.contains(UNREADABLE) => format!("{}{replacement}", &line[..start]),
        _ => line.to_owned(),
    }
}
