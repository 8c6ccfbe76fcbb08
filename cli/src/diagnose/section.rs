//! Numbers and lists of names, in words.

/// `no leases`, `1 lease`, `2 leases`.
pub(crate) fn count(number: usize, what: &str) -> String {
    match number {
        0 => format!("no {what}s"),
        1 => format!("1 {what}"),
        number => format!("{number} {what}s"),
    }
}

/// The first names, and how many there are beside them.
pub(crate) fn several<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    const NAMED: usize = 3;
    let mut names: Vec<String> = names.into_iter().map(str::to_owned).collect();
    if names.len() > NAMED + 1 {
        let more = format!("{} more", names.len() - NAMED);
        names.truncate(NAMED);
        names.push(more);
    }
    match names.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_names_are_counted() {
        assert_eq!(several(["a"]), "a");
        assert_eq!(several(["a", "b", "c", "d"]), "a, b, c and d");
        assert_eq!(several(["a", "b", "c", "d", "e"]), "a, b, c and 2 more");
    }
}
