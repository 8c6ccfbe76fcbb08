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
    let Some((file, error)) = line.split_once(": ").filter(|_| line.contains(UNREADABLE)) else {
        return line.to_owned();
    };

    // The quoted text may itself contain the words of another error, so the first match counts.
    let matches = QUOTATIONS.iter().filter_map(|(words, text)| Some((error.find(words)?, *text)));
    // Another release of Compose may use other words, so nothing that it quotes is kept.
    let any_quotation = || Some((error.find(['"', '\'', '`'])?, "..."));
    let (end, replacement) = matches.min().or_else(any_quotation).unwrap_or((error.len(), ""));
    format!("{file}: {}{replacement}", &error[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_error_keeps_its_cause_but_not_what_it_quotes() {
        for quotation in ["\"KEY=secret\"", "'secret", "`secret`"] {
            let message = format!("failed to read /shop/.env: line 2: malformed entry {quotation}");
            assert_eq!(without_secrets(&message), "failed to read /shop/.env: line 2: malformed entry ...");
        }

        let harmless = "failed to read /ann's/.env: line 2: key cannot contain a space\n\"db\" has failed";
        assert_eq!(without_secrets(harmless), harmless);
    }
}
