//! The Unix socket through which `cli` and the CNI plugin query overlayd. [`overlay_status`] lists the
//! requests, and [`server`] answers them.

pub(crate) mod server;

/// Reports and a source for tests.
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
pub(crate) mod doubles {
    use std::sync::Arc;

    use overlay_datapath::capture::Capture;
    use overlay_datapath::status::{Kind, Report, Source};

    /// The report of a kernel data path.
    pub(crate) fn kernel() -> Report {
        Report {
            datapath: Kind::Kernel,
            version: "0.1.0".into(),
            backend: None,
            device: "flannel.1".into(),
            mac: "62:3b:27:aa:b8:86".into(),
            mtu: 1450,
            vni: 1,
            port: 8472,
            underlay: [192, 168, 31, 63].into(),
            subnet: "172.17.63.0/24".parse().unwrap(),
            peers: 2,
            engine: None,
            traffic: Vec::new(),
            knows_drops: false,
            fast_path_declined: None,
            fast_path: None,
        }
    }

    /// A fake status source that always returns the same report.
    pub(crate) struct Fixed {
        pub(crate) report: Report,
        pub(crate) capture: Option<Arc<Capture>>,
    }

    impl Source for Fixed {
        fn report(&self) -> Report {
            self.report.clone()
        }

        fn capture(&self) -> Option<Arc<Capture>> {
            self.capture.clone()
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use overlay_datapath::counters::{Counters, DropReason, bump};
    use overlay_datapath::packet::forwarding::ForwardingTable;
    use overlay_datapath::status::{Engine, Kind, Report};
    use overlay_types::VxlanPeer;

    use super::doubles;

    #[test]
    fn the_json_is_stable_and_reads_back() {
        let report = doubles::kernel();
        let text = r#"{"datapath":"kernel","version":"0.1.0","device":"flannel.1","mac":"62:3b:27:aa:b8:86","mtu":1450,"vni":1,"port":8472,"underlay":"192.168.31.63","subnet":"172.17.63.0/24","peers":2}"#;
        assert_eq!(serde_json::to_string(&report).unwrap(), text);
        assert_eq!(serde_json::from_str::<Report>(text).unwrap(), report);
    }

    #[test]
    fn workers_are_summed_and_peers_listed() {
        let workers = [Counters::default(), Counters::default()];
        workers[0].encap.add(2, 3000);
        workers[1].encap.add(1, 60);
        bump(&workers[1].drops[DropReason::Flood as usize], 5);
        let peer =
            VxlanPeer { mac: "62:3b:27:aa:b8:87".parse().unwrap(), public_ip: [192, 168, 31, 65].into() };
        let table = ForwardingTable::build(
            [("172.17.65.0/24".parse().unwrap(), peer)].into_iter(),
            &ForwardingTable::default(),
        );
        table.entry(0).counters.sent(7, 700);
        let engine = Engine { running: true, ..Engine::default() }
            .with_workers(workers.iter().map(Counters::snapshot).collect())
            .with_dropped(DropReason::QueueFull, 3)
            .with_peers(&table);
        assert_eq!((engine.total.dropped(DropReason::QueueFull), engine.total.dropped_total()), (3, 8));
        assert_eq!((engine.total.encap.frames, engine.total.encap.bytes), (3, 3060));
        assert_eq!((engine.workers.len(), engine.total.dropped(DropReason::Flood)), (2, 5));
        let report = Report { datapath: Kind::Rust, engine: Some(engine), ..doubles::kernel() };
        let json = serde_json::to_value(&report).unwrap();
        let peer = &json["engine"]["peers"][0];
        assert_eq!((&peer["subnet"], &peer["sent_bytes"]), (&"172.17.65.0/24".into(), &700.into()));
        assert_eq!(json["engine"]["total"]["drops"]["flood"], 5);
        assert_eq!(serde_json::from_value::<Report>(json).unwrap(), report);
    }

    #[test]
    fn report_tolerates_unknown_fields() {
        let report = Report { engine: Some(Engine::default()), ..doubles::kernel() };
        let mut json = serde_json::to_value(&report).unwrap();
        json["new"] = 1.into();
        json["engine"]["total"]["news"] = 1.into();
        assert_eq!(serde_json::from_value::<Report>(json).unwrap(), report);
    }
}
