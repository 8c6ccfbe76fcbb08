//! Collects the problems that `cli health`, `cli ping-mesh` and `cli containers` find, and formats them as
//! text or JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
};

use cli_common::section::{count, english_list, grouped};
pub(crate) use overlay_api::wire::problem::{Code, Severity};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

/// A list with more problems than this shows only the first `MAX_LINES_PER_CODE` problems of each code.
const MAX_LINES: usize = 20;
const MAX_LINES_PER_CODE: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Problem {
    code: Code,
    /// The affected hosts, members, keys or paths.
    subjects: Vec<String>,
    /// The message, which names the subjects, the problem and the fix.
    line: String,
    /// The effects of this problem, which the text output prints below it.
    consequences: Vec<String>,
    /// Whether the text output shows this problem as a consequence of another one.
    is_explained: bool,
    /// Whether something fails because of this problem, even if its code usually stands for a risk.
    is_failure: bool,
}

/// A list of problems. It serializes as an array of messages; [`findings`] produces JSON with all fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Problems(Vec<Problem>);

impl Problems {
    /// Adds a problem. `line` must already name the subjects.
    pub(crate) fn add(
        &mut self,
        code: Code,
        subjects: impl IntoIterator<Item = impl ToString>,
        line: String,
    ) {
        let subjects = subjects.into_iter().map(|subject| subject.to_string()).collect();
        self.0.push(Problem {
            code,
            subjects,
            line,
            consequences: Vec::new(),
            is_explained: false,
            is_failure: false,
        });
    }

    /// Adds a problem that degrades the cluster, whatever its code.
    pub(crate) fn add_failure(
        &mut self,
        code: Code,
        subjects: impl IntoIterator<Item = impl ToString>,
        line: String,
    ) {
        self.add(code, subjects, line);
        if let Some(added) = self.0.last_mut() {
            added.is_failure = true;
        }
    }

    pub(crate) fn has_failure(&self) -> bool {
        self.0.iter().any(|problem| problem.is_failure)
    }

    /// Adds problems given as `(subject, code, text)`. Subjects with the same code and text are merged into
    /// one line.
    pub(crate) fn add_each(&mut self, problems: impl IntoIterator<Item = (String, Code, String)>) {
        let subjects: BTreeMap<_, BTreeSet<_>> =
            grouped(problems.into_iter().map(|(subject, code, text)| ((text, code), subject)));
        for ((text, code), subjects) in subjects {
            self.add(code, &subjects, format!("{}: {text}", english_list(&subjects)));
        }
    }

    pub(crate) fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.iter().map(|problem| problem.line.clone()).collect()
    }

    /// Returns whether any problem is more than a warning, which means that something fails or could not be
    /// tested.
    pub(crate) fn is_serious(&self) -> bool {
        self.0.iter().any(|problem| problem.code.severity() != Severity::Warning)
    }

    /// Marks the problems with this code as consequences, if `cause_of` finds a cause for each of their
    /// subjects. Returns those causes.
    pub(crate) fn explain<T>(&mut self, code: Code, cause_of: impl Fn(&str) -> Option<T>) -> Vec<T> {
        let mut all_causes = Vec::new();
        for problem in self.0.iter_mut().filter(|problem| problem.code == code) {
            let causes: Option<Vec<T>> = problem.subjects.iter().map(|subject| cause_of(subject)).collect();
            if let Some(causes) = causes {
                problem.is_explained = true;
                all_causes.extend(causes);
            }
        }
        all_causes
    }

    /// Sets the consequences of the problems with these codes. `describe` gets the subjects of each.
    pub(crate) fn set_consequences(&mut self, codes: &[Code], describe: impl Fn(&[String]) -> Vec<String>) {
        for problem in self.0.iter_mut().filter(|problem| codes.contains(&problem.code)) {
            problem.consequences = describe(&problem.subjects);
        }
    }

    fn unexplained(&self) -> impl Iterator<Item = &Problem> {
        self.0.iter().filter(|problem| !problem.is_explained)
    }

    /// Returns the code and the subjects of each problem that is not a consequence of another one.
    pub(crate) fn causes(&self) -> impl Iterator<Item = (Code, &[String])> {
        self.unexplained().map(|problem| (problem.code, &problem.subjects[..]))
    }

    /// Prints the heading with the number of problems, followed by the problems.
    pub(crate) fn print_section(&self, out: &mut dyn Write, heading: &str) -> io::Result<()> {
        let number = self.unexplained().count();
        let noun = if number == 0 && !self.is_empty() { "other problem" } else { "problem" };
        writeln!(out, "{heading}, {}", count(number, noun))?;
        self.print(out, "  ")
    }

    pub(crate) fn print(&self, out: &mut dyn Write, indent: &str) -> io::Result<()> {
        let max_per_code =
            if self.unexplained().count() > MAX_LINES { MAX_LINES_PER_CODE } else { MAX_LINES };
        let mut by_code: BTreeMap<Code, Vec<&Problem>> = BTreeMap::new();
        for problem @ Problem { code, line, .. } in self.unexplained() {
            let same_code = by_code.entry(*code).or_default();
            same_code.push(problem);
            if same_code.len() <= max_per_code {
                writeln!(out, "{indent}[{code}] {line}")?;
                for consequence in &problem.consequences {
                    writeln!(out, "{indent}  {consequence}")?;
                }
            }
        }
        for (code, same_code) in by_code.iter().filter(|(_, same_code)| same_code.len() > max_per_code) {
            let rest = &same_code[max_per_code..];
            let subjects =
                english_list(rest.iter().flat_map(|problem| &problem.subjects).collect::<BTreeSet<_>>());
            writeln!(
                out,
                "{indent}[{code}] and {} more, affecting {subjects}; -o json lists them all",
                rest.len()
            )?;
        }
        Ok(())
    }
}

impl Serialize for Problems {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|problem| &problem.line))
    }
}

/// Builds the `findings` field of a JSON report, with one object for each problem.
pub(crate) fn findings<'a>(all: impl IntoIterator<Item = &'a Problems>) -> Vec<Value> {
    let finding = |Problem { code, subjects, line, .. }: &Problem| {
        json!({
            "code": code, "severity": code.severity(), "subjects": subjects, "text": line, "cure": code.fix(),
        })
    };
    all.into_iter().flat_map(|problems| &problems.0).map(finding).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn problems_of_many_hosts_are_summarized_in_few_lines() {
        let mut problems = Problems::default();
        problems.add_each((0..1000).map(|n| (format!("web{n:03}"), Code::IpForward, "the same".to_owned())));
        problems.add_each((0..1000).map(|n| (format!("web{n:03}"), Code::Clock, format!("{n:03} s"))));
        let mut out = Vec::new();
        problems.print(&mut out, "").unwrap();
        assert_eq!(
            String::from_utf8(out).unwrap(),
            "[ip-forward] web000, web001, web002 and 997 more: the same\n[clock] web000: 000 s\n\
             [clock] web001: 001 s\n\
             [clock] and 998 more, affecting web002, web003, web004 and 995 more; -o json lists them all\n"
        );
        let first = &findings([&problems])[0];
        assert!(
            first["severity"] == "error"
                && first["subjects"][999] == "web999"
                && first["cure"] == Code::IpForward.fix()
        );
    }
}
