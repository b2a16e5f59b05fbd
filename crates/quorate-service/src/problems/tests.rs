use serde_json::{Value, json};

use super::*;

const SILENT: &str = "node 2 does not respond to the leader; start it again, or check the network";
const ILL: &str = "group 1 is unhealthy, and others may be: the status lists them with their causes";

/// Three members, as JSON. Node 1 leads.
struct Cluster {
    nodes: BTreeMap<NodeId, Value>,
    quorum: QuorumStatus,
    groups: Option<Value>,
}

impl Cluster {
    fn new() -> Self {
        let node = |id: NodeId| {
            let role = if id == 1 { "leader" } else { "follower" };
            let status = json!({
                "id": id, "uid": "1", "version": "0.1.5", "incarnation": 1, "peer_addr": "", "client_addr": "", "role": role, "term": 1,
                "applied": 1, "in_flight": 0, "in_flight_bytes": 0, "alarms": [],
            });
            (id, status)
        };
        Self { nodes: [1, 2, 3].map(node).into(), quorum: QuorumStatus::default(), groups: None }
    }

    fn without(mut self, id: NodeId) -> Self {
        self.nodes.remove(&id);
        self
    }

    fn alarm(mut self, id: NodeId, kind: &str, text: &str) -> Self {
        let alarms = self.nodes.get_mut(&id).unwrap()["alarms"].as_array_mut().unwrap();
        alarms.push(
            json!({ "kind": kind, "text": text, "is_shown_by_survey": ([SILENT, ILL].contains(&text)) }),
        );
        self
    }

    fn programs(mut self, programs: Value) -> Self {
        self.quorum.programs = serde_json::from_value(programs).unwrap();
        self
    }

    /// Takes the fields of a `FleetSurvey` of twelve groups.
    fn survey(self, mut survey: Value) -> Self {
        survey["groups"] = json!(12);
        Self { groups: Some(survey), ..self }
    }

    /// The texts, with `!` before a fault.
    fn problems(self) -> Vec<String> {
        let member = |id| json!({ "id": id, "member": { "uid": "1", "peer_addr": "", "client_addr": "" }, "kind": "voter", "leader": false });
        let members =
            json!({ "from": 1, "joint": false, "members": ([1, 2, 3].map(member)), "tombstones": [] });
        let nodes: Vec<Status> =
            self.nodes.into_values().map(|it| serde_json::from_value(it).unwrap()).collect();
        let survey = self.groups.map(serde_json::from_value::<quorate_node::fleet::FleetSurvey>);
        let groups = survey.map(|survey| GroupsReply::from(survey.unwrap()));

        let members = &serde_json::from_value(members).unwrap();
        let reports = Reports {
            members,
            nodes: nodes.iter().collect(),
            quorum: Some(&self.quorum),
            groups: groups.as_ref(),
        };
        let marked =
            |problem: Problem| format!("{}{}", if problem.is_fault { "!" } else { "" }, problem.text);
        reports.problems().into_iter().map(marked).collect()
    }
}

fn unhealthy(id: u64, illness: Value) -> Value {
    json!({ "id": id, "voters": [1, 2, 3], "illness": illness })
}

#[test]
fn a_dead_node_is_a_fault_once_the_leader_misses_it() {
    assert_eq!(Cluster::new().problems(), [""; 0]);
    assert_eq!(
        Cluster::new().without(2).problems(),
        [
            "Node 2 does not respond. Start node 2 again, or check the network. If the data is lost, replace it."
        ]
    );

    let missed = Cluster::new().without(2).alarm(1, "silent_member", SILENT).alarm(1, "no_successor", "");
    let text = "!Node 2 does not respond. If the leader fails too, no other node can be elected. Start node 2 again, or check the network. If the data is lost, replace it.";
    assert_eq!(missed.problems(), [text]);

    let alone = Cluster::new().without(1).without(2).alarm(3, "no_leader", "no leader responds");
    let text = "!Nodes 1 and 2 do not respond. Nothing can be committed. Start nodes 1 and 2 again, or check the network.";
    assert_eq!(alone.problems(), [text]);
}

#[test]
fn a_deposed_leader_blames_no_member() {
    let cut_off = || {
        Cluster::new().alarm(3, "silent_member", SILENT).alarm(3, "lost_majority", "too few voters respond")
    };
    assert_eq!(cut_off().problems().len(), 2);

    let mut cluster = cut_off();
    cluster.nodes.get_mut(&1).unwrap()["term"] = json!(2);
    assert_eq!(cluster.problems(), [""; 0]);
}

#[test]
fn a_node_that_other_voters_reach_is_not_silent() {
    let mut cluster = Cluster::new().without(2);
    cluster.quorum.running.insert(2);
    assert_eq!(cluster.problems(), [""; 0]);
}

#[test]
fn a_dead_node_hides_no_other_cause() {
    let expired = "node 2 does not respond to the leader; its certificate has expired: issue a new one";
    let problems = Cluster::new().without(2).alarm(1, "silent_member", expired).problems();
    assert!(problems[1].ends_with("issue a new one"), "{problems:?}");

    // Node 3 responds here, but it is cut off from the leader.
    let cut_off = Cluster::new().without(2).alarm(1, "silent_member", SILENT).alarm(
        1,
        "silent_member",
        &SILENT.replace('2', "3"),
    );
    let problems = cut_off.alarm(3, "no_leader", "no leader responds").problems().join("\n");
    assert!(
        problems.contains("!Node 3 does not respond to") && problems.contains("!Node 3: no leader"),
        "{problems}"
    );

    let survey = json!({
        "absent": { "nodes": [2] },
        "nodes": { "3": { "ill": [unhealthy(4, json!("over_quota")), unhealthy(5, json!("no_leader"))] } },
    });
    let saved = Cluster::new().without(2).alarm(1, "ill_groups", ILL).alarm(
        3,
        "ill_groups",
        "replicas are saved in a file",
    );
    let problems = saved.survey(survey).problems();
    assert_eq!(
        problems[1..],
        [
            "!Node 3: replicas are saved in a file",
            "!Group 4 on node 3: over its quota; delete data, or split the group"
        ]
    );
}

#[test]
fn copies_are_promised_only_where_the_balancer_will_make_them() {
    let says = |replaceable: usize, seconds: Value| {
        let ill = Vec::from_iter((1..=9).map(|id| unhealthy(id, json!({ "member_away": { "node": 2 } }))));
        let survey = json!({
            "absent": { "nodes": [2], "under_replicated": 9, "copies": [2, 3], "replaceable": replaceable },
            "nodes": { "1": { "ill": ill, "replacement_seconds": seconds } },
        });
        let cluster = Cluster::new().without(2).alarm(1, "silent_member", SILENT).alarm(3, "ill_groups", ILL);
        let [text] = cluster.survey(survey).problems().try_into().unwrap();
        let rest = text
            .strip_prefix("!Node 2 does not respond. 9 of 12 groups have two of three copies. ")
            .expect(&text);
        rest.strip_suffix("Start node 2 again, or check the network. If the data is lost, replace it.")
            .expect(&text)
            .to_owned()
    };
    assert_eq!(says(9, json!({ "2": 235 })), "They will be copied to other nodes in 4 minutes. ");
    assert_eq!(says(4, json!({ "2": 0 })), "4 of them are being copied to other nodes. ");
    assert_eq!([says(0, json!({ "2": 235 })), says(9, json!({}))], ["", ""]);
}

#[test]
fn a_node_that_is_only_late_is_not_declared_dead() {
    let survey = json!({ "absent": { "nodes": [2, 3], "without_quorum": 12 } });
    let [dead, late] = Cluster::new().without(2).survey(survey).problems().try_into().unwrap();
    assert_eq!(
        dead,
        "Node 2 does not respond. Start node 2 again, or check the network. If the data is lost, replace it."
    );
    assert!(late.starts_with("The groups on node 3 are not reported in time."), "{late}");

    let survey = json!({ "absent": { "nodes": [3] }, "full": { "nodes": [2], "without_quorum": 12 } });
    let problems = Cluster::new().survey(survey).problems();
    assert_eq!(problems[0], "!The disk of node 2 is full. Make space there, delete data, or add nodes.");
}

#[test]
fn consequences_do_not_push_a_fault_out_of_the_list() {
    let survey = json!({
        "absent": { "nodes": [2], "without_quorum": 200 },
        "unseen": Vec::from_iter(100..200),
        "nodes": { "3": { "ill": [unhealthy(4, json!("over_quota"))] } },
    });
    assert!(
        Cluster::new().without(2).survey(survey).problems()[1]
            .starts_with("Group 4 on node 3: over its quota")
    );
}

#[test]
fn a_full_disk_is_named_once() {
    let no_space = || json!({ "ill": [unhealthy(1, json!({ "no_space": { "node": 2 } }))] });
    let survey = json!({
        "full": { "nodes": [2], "without_quorum": 1, "without_quorum_ids": [7], "under_replicated": 8, "copies": [2, 3] },
        "nodes": { "1": no_space(), "2": no_space() },
    });
    let cluster =
        Cluster::new().alarm(2, "no_space", "the disk is full").alarm(1, "ill_groups", ILL).survey(survey);
    let text = "!The disk of node 2 is full. 1 of 12 groups has too few voters with space for new data: group 7. 8 of 12 groups \
                have space for two of three copies. Make space there, delete data, or add nodes.";
    assert_eq!(cluster.problems(), [text]);
}

#[test]
fn a_move_is_a_fault_only_once_it_raises_an_alarm() {
    let arriving =
        Vec::from_iter((1..=12).map(|id| json!({ "id": id, "is_moving": true, "illness": "no_leader" })));
    let cluster = || Cluster::new().survey(json!({ "nodes": { "3": { "ill": arriving } } }));
    assert_eq!(cluster().problems(), [""; 0]);
    let over_quota =
        json!({ "nodes": { "3": { "ill": [{ "id": 1, "is_moving": true, "illness": "over_quota" }] } } });
    assert_eq!(Cluster::new().survey(over_quota).problems().len(), 1);
    assert_eq!(cluster().alarm(1, "membership_change", "in progress").problems(), ["Node 1: in progress"]);

    let [text] = cluster().alarm(3, "ill_groups", ILL).problems().try_into().unwrap();
    assert!(
        text.starts_with("!Groups 1, 2, 3, 4, 5, 6, 7, 8, 9, 10 and 2 more on node 3: no leader"),
        "{text}"
    );
}

#[test]
fn a_move_does_not_excuse_a_voter_without_a_leader() {
    let replica = |voters: &[NodeId]| json!({ "ill": [{ "id": 7, "is_moving": true, "voters": voters, "illness": "no_leader" }] });
    let survey = json!({ "absent": { "nodes": [2] }, "nodes": { "1": replica(&[]), "3": replica(&[3, 6]) } });
    let [_, lost] =
        Cluster::new().without(2).alarm(1, "ill_groups", ILL).survey(survey).problems().try_into().unwrap();
    assert!(lost.starts_with("!Group 7 on nodes 1 and 3: no leader"), "{lost}");
}

#[test]
fn an_upgrade_is_no_fault_and_names_the_program_of_each_node() {
    let mail = |version: &str, build: &str| json!({ "name": "mail", "version": version, "build": build });
    let mixed = "the members run different versions; complete the upgrade";
    let programs = json!({ "1": mail("2.0", "a"), "2": mail("1.9", "b"), "3": mail("2.0", "c") });
    let [text] =
        Cluster::new().programs(programs).alarm(1, "mixed_versions", mixed).problems().try_into().unwrap();
    assert!(
        text.starts_with(
            "The nodes run different programs. Node 2 runs mail 1.9. Nodes 1 and 3 run mail 2.0. "
        ),
        "{text}"
    );

    // One version may have a build for each architecture.
    let same = json!({ "1": mail("2.0", "a"), "2": mail("2.0", "b"), "3": mail("2.0", "c") });
    assert_eq!(Cluster::new().programs(same).problems(), [""; 0]);
    assert_eq!(Cluster::new().programs(json!({ "1": mail("2.0", "a") })).problems(), [""; 0]);
    let unnamed = json!({ "1": mail("", "0123456789"), "2": mail("", "b"), "3": mail("", "b") });
    assert!(Cluster::new().programs(unnamed).problems()[0].contains("Node 1 runs mail build 01234567."));

    let old = Cluster::new().alarm(1, "silent_member", "node 3 runs an old release");
    assert_eq!(old.problems(), ["!Node 3 runs an old release"]);
}

#[test]
fn a_cluster_version_that_has_not_risen_says_what_it_waits_for() {
    let notes = |raise: Value| {
        let mut cluster = Cluster::new();
        let version = json!({ "current": 5, "newest": 6, "raise": raise });
        cluster.quorum.cluster_version = serde_json::from_value(version).unwrap();
        cluster.problems()
    };
    assert_eq!(notes(Value::Null), [""; 0]);
    for (raise, text) in [
        (json!({ "waits_for": "time", "seconds": 2521 }), "It rises to 6 in 43 minutes,"),
        (json!({ "waits_for": "time", "seconds": 0 }), "It rises to 6 within a minute,"),
        (json!({ "waits_for": "operator", "node": 2 }), "Node 2 holds it."),
        (json!({ "waits_for": "upgrade", "node": 2 }), "waits for that of node 2."),
        (json!({ "waits_for": "response", "node": 2 }), "waits for node 2."),
    ] {
        let [note] = notes(raise).try_into().unwrap();
        assert!(note.starts_with("The cluster version is 5. ") && note.contains(text), "{note}");
    }
}
