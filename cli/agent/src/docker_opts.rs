//! `cli docker-opts`: turns overlayd's `subnet.env` into Docker's options, as flannel's `mk-docker-opts.sh`
//! does.
//!
//! [`render`] builds the text and performs no I/O. The rest of the module reads one file and replaces
//! another.
//!
//! The command differs from the script in these ways:
//! - The output file is replaced atomically.
//! - A value that cannot be quoted is rejected.
//! - A second run on the command's own output adds nothing.
//! - Shell commands in the input file are rejected instead of executed.
//! - A warning is printed if Docker gets no subnet.
//! - If dockerd can accept packets by firewall mark, it is given a mark, so overlayd needs no rule in
//!   Docker's tables.
//! - The IPv6 subnet of a dual-stack host is passed to Docker as well.

use std::{collections::BTreeMap, fs, io, path::PathBuf, process::Command};

use clap::Args;
use cli_common::{exit::Exit, replace::replace};
use overlay_api::wire::{env::SubnetFile, shell};
use overlay_types::Family;
use weft_common::{flags, text};

/// The value of every variable with this prefix becomes one of Docker's options.
const PREFIX: &str = "DOCKER_OPT_";

/// The option of Docker 29 and later that accepts packets with a firewall mark. Any mark works, because
/// overlayd reads it from Docker's rules. `packaging/docker.conf` uses the same option and mark.
const ACCEPT_MARK: &str = "--bridge-accept-fwmark";
const MARK: &str = "0x1000/0x1000";

/// Docker's configuration file, which may already set [`ACCEPT_MARK`]. dockerd does not start if the option
/// is set twice.
const DOCKER_CONFIG: &str = "/etc/docker/daemon.json";

/// Convert overlayd's subnet.env to dockerd options, like mk-docker-opts.sh
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  cli docker-opts -k DOCKER_NETWORK_OPTIONS -d /run/flannel/docker.env
  cli docker-opts -c -d -

Without -i and -c both forms are written. DOCKER_OPT_* variables of the environment are added. If the \
combined variable has a value in the environment or in the input file, the options are appended to it. A \
missing input file counts as empty, with a warning.

Exit codes: 0 written; 1 failed, or usage")]
pub struct DockerOptsArgs {
    /// File that overlayd writes
    #[arg(short = 'f', value_name = "FILE", default_value = "/run/flannel/subnet.env")]
    input: PathBuf,
    /// File to write, the environment file of Docker's unit; - for stdout
    #[arg(short = 'd', value_name = "FILE", default_value = "/run/docker_opts.env")]
    output: PathBuf,
    /// Write one variable for each option
    #[arg(short)]
    individual: bool,
    /// Write one variable with all options
    #[arg(short)]
    combined: bool,
    /// Name of the variable with all options
    #[arg(short, value_name = "KEY", default_value = "DOCKER_OPTS")]
    key: String,
    /// Omit the --ip-masq option
    #[arg(short = 'm')]
    without_ip_masq: bool,
}

/// Which variables to write.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
struct OutputOptions<'a> {
    individual: bool,
    combined: bool,
    key: &'a str,
    ip_masq: bool,
    mark: bool,
}

/// Why the options cannot be written.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum DockerOptsError {
    /// Up to and including the value, the message matches that of `mk-docker-opts.sh`.
    #[error("Invalid value of FLANNEL_IPMASQ: {0} (in {1}; must be true or false)")]
    IpMasq(String, String),
    #[error("-k {0:?}: not a variable name (use letters, digits and _, and no digit first)")]
    Key(String),
    #[error("-f {0}: {1}")]
    Input(String, shell::RejectedLine),
    #[error("{0}: an environment file cannot hold the quotation mark or line break in its value {1:?}")]
    Value(String, String),
}

/// Runs `cli docker-opts`.
///
/// # Errors
/// Fails if a file cannot be read or written, or a variable's value is wrong; the message names it.
pub fn run(args: &DockerOptsArgs) -> anyhow::Result<Exit> {
    let both = !args.individual && !args.combined;
    let output_options = OutputOptions {
        individual: args.individual || both,
        combined: args.combined || both,
        key: &args.key,
        ip_masq: !args.without_ip_masq,
        mark: can_set_accept_mark(),
    };
    let name = args.input.display().to_string();
    let input = match fs::read(&args.input) {
        Ok(bytes) => Some(text::decode(&bytes).map_err(|e| anyhow::anyhow!("-f {name}: {e}"))?),
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        Err(e) => anyhow::bail!("-f {name}: cannot read it: {e}"),
    };
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let text = render(input.as_deref().unwrap_or_default(), environment, output_options, &name)?;
    replace(&args.output, &text)
        .map_err(|e| anyhow::anyhow!("-d {}: cannot write it: {e}", args.output.display()))?;
    if !text.contains("--bip=") {
        eprintln!("warning: -f {}", missing_subnet_warning(&name, input.as_deref()));
    }
    Ok(Exit::Success)
}

/// Returns whether this host's dockerd supports [`ACCEPT_MARK`] and `daemon.json` does not set it yet.
fn can_set_accept_mark() -> bool {
    let config = text::read_lossy(DOCKER_CONFIG).unwrap_or_default();
    let help = Command::new("dockerd").arg("--help").output();
    help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains(ACCEPT_MARK))
        && !config.contains(ACCEPT_MARK.trim_start_matches('-'))
}

/// Returns a warning that explains why Docker gets no subnet, and the consequences.
fn missing_subnet_warning(name: &str, input: Option<&str>) -> String {
    let cause = match input {
        None => "the file does not exist",
        Some(text) if text.trim().is_empty() => "the file is empty",
        Some(_) => "the file has no FLANNEL_SUBNET",
    };
    format!(
        "{name}: {cause}, so Docker gets no --bip: docker0 keeps its address, or Docker chooses one, and \
         containers may not reach those of other hosts. overlayd writes the file once it has a subnet: see \
         `journalctl -u overlayd -u flanneld`, then run this again and restart Docker"
    )
}

/// Builds the content of the output file from the input file's content and the environment.
fn render(
    input: &str,
    environment: BTreeMap<String, String>,
    output_options: OutputOptions,
    input_name: &str,
) -> Result<String, DockerOptsError> {
    let is_name = output_options.key.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if !is_name
        || output_options.key.is_empty()
        || output_options.key.starts_with(|first: char| first.is_ascii_digit())
    {
        return Err(DockerOptsError::Key(output_options.key.to_owned()));
    }
    // The script sources the file, so its variables replace those of the environment.
    let sourced = shell::source(input, &environment);
    if let Some(refused) = sourced.refused.into_iter().next() {
        return Err(DockerOptsError::Input(input_name.to_owned(), refused));
    }
    let mut variables = environment;
    variables.extend(sourced.variables);
    let file = SubnetFile(variables.clone());
    let subnet = file.subnet(Family::V4).value.map(|subnet| ("BIP", format!("--bip={subnet}")));
    let ipv6 =
        file.subnet(Family::V6).value.map(|subnet| ("IPV6", format!("--ipv6 --fixed-cidr-v6={subnet}")));
    let mtu = file.mtu().value.map(|mtu| ("MTU", format!("--mtu={mtu}")));
    let ip_masq = match file.ip_masq().value.filter(|_| output_options.ip_masq) {
        None => None,
        Some(value) => match flags::parse_bool(value) {
            // Either overlayd masquerades or Docker does, not both.
            Some(masquerades) => Some(("IPMASQ", format!("--ip-masq={}", !masquerades))),
            None => return Err(DockerOptsError::IpMasq(value.to_owned(), input_name.to_owned())),
        },
    };
    let mark = format!("{ACCEPT_MARK}={MARK}");
    let has_other_mark =
        variables.values().any(|value| value.contains(ACCEPT_MARK) && !value.contains(&mark));
    let mark = (output_options.mark && subnet.is_some() && !has_other_mark).then_some(("MARK", mark));
    for (name, option) in [subnet, ipv6, ip_masq, mtu, mark].into_iter().flatten() {
        variables.insert(format!("{PREFIX}{name}"), option);
    }
    let options: Vec<_> = variables.iter().filter(|(name, _)| name.starts_with(PREFIX)).collect();
    let mut text = String::new();
    for (name, option) in &options {
        if output_options.individual {
            push_assignment(&mut text, name, option)?;
        }
    }
    if output_options.combined {
        let added: String = options.iter().flat_map(|(_, option)| [" ", option]).collect();
        let before = variables.get(output_options.key).map_or("", String::as_str);
        let combined = if before.is_empty() {
            added
        } else if before.ends_with(&added) {
            before.to_owned()
        } else {
            format!("{before} {added}")
        };
        push_assignment(&mut text, output_options.key, &combined)?;
    }
    Ok(text)
}

fn push_assignment(text: &mut String, name: &str, value: &str) -> Result<(), DockerOptsError> {
    if value.contains(['"', '\n', '\r']) {
        return Err(DockerOptsError::Value(name.to_owned(), value.to_owned()));
    }
    text.extend([name, "=\"", value, "\"\n"]);
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    const SUBNET_ENV: &str = "FLANNEL_NETWORK=172.17.0.0/16\nFLANNEL_SUBNET=172.17.11.1/24\n\
        FLANNEL_MTU=1450\nFLANNEL_IPMASQ=true\n";
    const ALL: OutputOptions =
        OutputOptions { individual: true, combined: true, key: "DOCKER_OPTS", ip_masq: true, mark: false };

    fn rendered(
        input: &str,
        environment: &[(&str, &str)],
        output_options: OutputOptions,
    ) -> Result<String, DockerOptsError> {
        let environment = environment.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        render(input, environment, output_options, "subnet.env")
    }

    #[test]
    fn default_output_matches_flannel_script() {
        assert_eq!(
            rendered(SUBNET_ENV, &[("PATH", "/bin")], ALL).unwrap(),
            "\
DOCKER_OPT_BIP=\"--bip=172.17.11.1/24\"
DOCKER_OPT_IPMASQ=\"--ip-masq=false\"
DOCKER_OPT_MTU=\"--mtu=1450\"
DOCKER_OPTS=\" --bip=172.17.11.1/24 --ip-masq=false --mtu=1450\"
"
        );
    }

    #[test]
    fn output_for_each_flag_matches_flannel_script() {
        let k = OutputOptions { key: "DOCKER_NETWORK_OPTIONS", ..ALL };
        assert!(
            rendered(SUBNET_ENV, &[], k)
                .unwrap()
                .ends_with("\nDOCKER_NETWORK_OPTIONS=\" --bip=172.17.11.1/24 --ip-masq=false --mtu=1450\"\n")
        );
        let k_c_m = OutputOptions { individual: false, key: "X", ip_masq: false, ..ALL };
        assert_eq!(rendered(SUBNET_ENV, &[], k_c_m).unwrap(), "X=\" --bip=172.17.11.1/24 --mtu=1450\"\n");
        let i = OutputOptions { combined: false, ..ALL };
        assert_eq!(
            rendered(SUBNET_ENV, &[], i).unwrap(),
            "DOCKER_OPT_BIP=\"--bip=172.17.11.1/24\"\nDOCKER_OPT_IPMASQ=\"--ip-masq=false\"\n\
             DOCKER_OPT_MTU=\"--mtu=1450\"\n"
        );
    }

    #[test]
    fn docker_masquerades_where_the_overlay_does_not() {
        let text = rendered(&SUBNET_ENV.replace("IPMASQ=true", "IPMASQ=false"), &[], ALL).unwrap();
        assert!(text.contains("DOCKER_OPT_IPMASQ=\"--ip-masq=true\"\n"), "{text}");
    }

    #[test]
    fn booleans_are_read_as_the_plugin_reads_them() {
        for (other, usual) in [("=TRUE", "=true"), ("=1", "=true"), ("=False", "=false")] {
            let with = |value| rendered(&SUBNET_ENV.replace("=true", value), &[], ALL).unwrap();
            assert_eq!(with(other), with(usual));
        }
    }

    #[test]
    fn dual_stack_host_passes_both_subnets_to_docker() {
        let two_lines = "FLANNEL_IPV6_NETWORK=fd00:17::/48\nFLANNEL_IPV6_SUBNET=fd00:17:0:58::1/64\n";
        let input = SUBNET_ENV.replace("FLANNEL_MTU", &format!("{two_lines}FLANNEL_MTU"));
        let combined = OutputOptions { individual: false, ..ALL };
        let ipv6 = "--ipv6 --fixed-cidr-v6=fd00:17:0:58::1/64";
        let options = format!(" --bip=172.17.11.1/24 --ip-masq=false {ipv6} --mtu=1450");
        assert_eq!(rendered(&input, &[], combined).unwrap(), format!("DOCKER_OPTS=\"{options}\"\n"));
    }

    #[test]
    fn accept_mark_is_added_if_dockerd_supports_it() {
        let marked = OutputOptions { individual: false, mark: true, ..ALL };
        let options = " --bip=172.17.11.1/24 --ip-masq=false --bridge-accept-fwmark=0x1000/0x1000 --mtu=1450";
        let first = rendered(SUBNET_ENV, &[], marked).unwrap();
        assert_eq!(first, format!("DOCKER_OPTS=\"{options}\"\n"));
        let again = rendered(SUBNET_ENV, &[("DOCKER_OPTS", options)], marked).unwrap();
        assert_eq!(again, first, "a second run must add nothing");
        let with_custom_mark =
            rendered(SUBNET_ENV, &[("DOCKER_OPTS", "--bridge-accept-fwmark=2")], marked).unwrap();
        assert!(!with_custom_mark.contains("0x1000"), "{with_custom_mark}");
        assert_eq!(rendered("", &[], marked).unwrap(), "DOCKER_OPTS=\"\"\n");
    }

    #[test]
    fn error_identifies_the_unparsable_line() {
        assert_eq!(
            rendered("FLANNEL_MTU=1450\nFLANNEL_SUBNET = 172.17.11.1/24\n", &[], ALL)
                .unwrap_err()
                .to_string(),
            "-f subnet.env: line 2: a shell would run \"FLANNEL_SUBNET\" as a command: write NAME=VALUE \
             without spaces around the =, and quote a value that contains spaces"
        );
    }

    #[test]
    fn no_input_gives_an_empty_variable() {
        assert_eq!(rendered("", &[], ALL).unwrap(), "DOCKER_OPTS=\"\"\n");
    }

    #[test]
    fn environment_variables_are_merged_into_the_options() {
        let text = rendered(SUBNET_ENV, &[("DOCKER_OPTS", "--debug"), ("DOCKER_OPT_Z", "--icc=false")], ALL)
            .unwrap();
        assert_eq!(
            text.lines().skip(3).collect::<Vec<_>>(),
            [
                "DOCKER_OPT_Z=\"--icc=false\"",
                "DOCKER_OPTS=\"--debug  --bip=172.17.11.1/24 --ip-masq=false --mtu=1450 --icc=false\""
            ]
        );
    }

    #[test]
    fn a_second_run_on_its_own_output_adds_nothing() {
        let first = rendered(SUBNET_ENV, &[], ALL).unwrap();
        assert_eq!(rendered(&first, &[], ALL).unwrap(), first);
        let first = rendered(SUBNET_ENV, &[("DOCKER_OPTS", "--debug")], ALL).unwrap();
        assert_eq!(rendered(&first, &[], ALL).unwrap(), first);
    }

    #[test]
    fn invalid_keys_and_values_are_rejected_by_name() {
        let error = rendered("FLANNEL_IPMASQ=yes\n", &[], ALL).unwrap_err().to_string();
        assert!(
            error.starts_with("Invalid value of FLANNEL_IPMASQ: yes") && error.contains("subnet.env"),
            "{error}"
        );
        // Without the option the value does not matter, as in the script.
        assert!(rendered("FLANNEL_IPMASQ=yes\n", &[], OutputOptions { ip_masq: false, ..ALL }).is_ok());
        for key in ["", "1X", "A B", "A=B"] {
            assert_eq!(
                rendered("", &[], OutputOptions { key, ..ALL }),
                Err(DockerOptsError::Key(key.to_owned()))
            );
        }
        let error = rendered("", &[("DOCKER_OPT_L", "--label=\"x\"")], ALL).unwrap_err().to_string();
        assert!(error.starts_with("DOCKER_OPT_L"), "{error}");
    }
}
