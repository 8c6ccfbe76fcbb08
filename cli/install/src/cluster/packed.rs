//! Plans on a host that is installed from a file of `cli cluster pack`.

use cli_common::{hosts::Host, output::OutputFormat};
use cli_protocol::cluster::{
    files,
    packed::{DnsSetup, Planner},
    wire::Facts,
};
use cli_ssh::screen::Screen;

use super::planning::{address, checks, dns, inspected::InspectedHost};

pub struct PackedPlanner;

impl Planner for PackedPlanner {
    fn check(&self, host: &Host, facts: Facts) -> bool {
        let inspected = InspectedHost { facts, ..InspectedHost::default() };
        let mut findings = checks::hosts(&[(host, &inspected)]);
        findings.extend(address::check_address(host, &inspected));

        let screen = Screen::new(OutputFormat::Simple);
        screen.print_check_results(1, &findings);
        if findings.iter().any(|finding| finding.is_problem) {
            screen.print("Nothing was changed. Run the same command again when this is fixed.");
            return false;
        }
        true
    }

    fn plan_dns(&self, facts: Facts) -> DnsSetup {
        let inspected = InspectedHost { facts, ..InspectedHost::default() };
        let work = dns::Work::new(&inspected, dns::Scope::Everywhere);

        let mut variables = Vec::from_iter(work.variable(&inspected));
        variables.extend(inspected.cni_setting());

        DnsSetup {
            warnings: dns::warnings(&inspected),
            overlayd_env: files::with_variables(
                inspected.facts.weft.file(files::OVERLAYD_ENV),
                "",
                &variables,
            ),
            settings: work.settings,
            services: work.start,
        }
    }
}
