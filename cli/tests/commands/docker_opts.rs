//! End-to-end tests of `cli docker-opts`, which converts `subnet.env` into options for dockerd. The input
//! file has shell syntax, so its parsing is compared with a real shell's.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

use weft_test_support::programs::ours;

/// Runs `cli` as `mk-docker-opts.sh`, as Docker's systemd unit does, with `subnet.env` as the input file.
fn mk_docker_opts(dir: &Path) -> Output {
    let link = dir.join("mk-docker-opts.sh");
    if !link.exists() {
        symlink(ours("cli").unwrap(), &link).unwrap();
    }
    let args = ["-c", "-f", "./subnet.env", "-k", "DOCKER_NETWORK_OPTIONS", "-d", "docker.env"];
    Command::new(&link).args(args).current_dir(dir).env_clear().env("HOST_NET", "172.17").output().unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

#[test]
fn missing_subnet_warns_about_the_effect_on_docker() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for (input, cause) in [
        (None, "the file does not exist"),
        (Some("\n"), "the file is empty"),
        (Some("FLANNEL_MTU=1450\n"), "the file has no FLANNEL_SUBNET"),
    ] {
        if let Some(input) = input {
            fs::write(dir.join("subnet.env"), input).unwrap();
        }
        let output = mk_docker_opts(dir);
        assert_eq!(output.status.code(), Some(0), "the exit code must match flannel's script");
        assert!(fs::read_to_string(dir.join("docker.env")).unwrap().starts_with("DOCKER_NETWORK_OPTIONS=\""));
        assert_eq!(
            text(&output.stderr),
            format!(
                "warning: -f ./subnet.env: {cause}, so Docker gets no --bip: docker0 keeps its address, or \
                 Docker chooses one, and containers may not reach those of other hosts. overlayd writes the \
                 file once it has a subnet: see `journalctl -u overlayd -u flanneld`, then run this \
                 again and restart Docker\n"
            )
        );
    }
}

#[test]
fn the_file_is_read_as_a_shell_reads_it() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for line in [
        "FLANNEL_SUBNET=172.17.11.1/24 # host1",
        "FLANNEL_MTU=1400; FLANNEL_SUBNET=172.17.11.1/24",
        "export NET=172.17.11 FLANNEL_SUBNET=$NET.1/24",
        "FLANNEL_SUBNET=\"${HOST_NET}.11.1/24\"; export FLANNEL_SUBNET",
        "export \"FLANNEL_SUBNET=172.17.11.1/24 \" NET",
        "FLANNEL_SUBNET='172.17.'\"11\".1\\/24",
        "FLANNEL_SUBNET=172.17.11.1\\\n/24",
        "FLANNEL_SUBNET=172.17.11.1/24#1",
        "FLANNEL_SUBNET=\"a\\b\\$HOST_NET\"$",
        "FLANNEL_SUBNET=1\nFLANNEL_SUBNET=$FLANNEL_SUBNET$NOT_SET'$HOST_NET'",
        "  # nothing\n\n FLANNEL_SUBNET=1 FLANNEL_SUBNET=2",
    ] {
        fs::write(dir.join("subnet.env"), format!("{line}\n")).unwrap();
        let script = ". ./subnet.env; printf %s \"$FLANNEL_SUBNET\"";
        let shell = Command::new("sh")
            .args(["-c", script])
            .current_dir(dir)
            .env_clear()
            .env("HOST_NET", "172.17")
            .output()
            .unwrap();
        let output = mk_docker_opts(dir);
        assert_eq!(text(&output.stderr), "", "{line}");
        let written = fs::read_to_string(dir.join("docker.env")).unwrap();
        let bip = format!("DOCKER_NETWORK_OPTIONS=\" --bip={}", text(&shell.stdout));
        assert!(written.starts_with(&bip), "{line}: {written} instead of {bip}");
    }
}

#[test]
fn windows_encodings_and_line_endings_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let input = "\u{feff}FLANNEL_SUBNET=172.17.11.1/24\r\nFLANNEL_MTU=1450\r\n";
    let utf16: Vec<u8> = input.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [input.as_bytes(), &utf16] {
        fs::write(dir.join("subnet.env"), bytes).unwrap();
        let output = mk_docker_opts(dir);
        assert_eq!(text(&output.stderr), "");
        assert_eq!(
            fs::read_to_string(dir.join("docker.env")).unwrap(),
            "DOCKER_NETWORK_OPTIONS=\" --bip=172.17.11.1/24 --mtu=1450\"\n"
        );
    }
    fs::write(dir.join("subnet.env"), b"# M\xfcnchen\n").unwrap();
    let output = mk_docker_opts(dir);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(
        text(&output.stderr),
        "Error:  -f ./subnet.env: line 1, column 4: not UTF-8 text; save the file in the encoding UTF-8\n"
    );
}
