//! Tests of CDI device resolution.

use std::net::Ipv4Addr;

use super::*;

const GPU_CDI_YAML: &str = r#"
cdiVersion: 0.6.0
kind: nvidia.com/gpu
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  deviceNodes:
    - path: /dev/nvidiactl
      hostPath: /dev/null
  mounts:
    - {hostPath: /usr/lib/libcuda.so, containerPath: /usr/lib/libcuda.so, options: [ro, nosuid, rbind]}
  hooks:
    - {hookName: createContainer, path: /usr/bin/nvidia-cdi-hook, args: [nvidia-cdi-hook, update-ldcache]}
devices:
  - name: "0"
    containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero, permissions: rw, fileMode: 438, gid: 44}]}
  - name: GPU-a
    containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero, permissions: rw, fileMode: 438, gid: 44}]}
  - name: "1"
    containerEdits: {deviceNodes: [{path: /dev/nvidia1}], additionalGids: [0, 44]}
  - name: all
    containerEdits: {deviceNodes: [{path: /dev/nvidia0}, {path: /dev/nvidia1}]}
"#;
const FPGA_CDI_JSON: &str = r#"{
	"cdiVersion": "1.0.0", "kind": "a.com/fpga",
	"devices": [{"name": "x", "containerEdits": {"env": ["X=1"]}}, {"name": "y"}]
}"#;

fn engine(generic: &[&str]) -> EngineDescription {
    let generic_resources = GenericSupply::parse(generic.iter().copied()).unwrap();
    let bare = crate::describe_node(None, BTreeMap::new(), Ipv4Addr::LOCALHOST, String::new());
    EngineDescription { generic_resources, ..bare }
}

fn load_files(files: &[(&str, &str)]) -> (tempfile::TempDir, Devices) {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::write(directory.path().join(name), text).unwrap();
    }
    let devices = Devices::read(&[directory.path().to_owned(), "/nowhere".into()]);
    (directory, devices)
}

#[test]
fn a_device_with_several_names_is_counted_once() {
    let (_directory, devices) =
        load_files(&[("a.yaml", GPU_CDI_YAML), ("b.json", FPGA_CDI_JSON), ("c.txt", "?")]);
    assert!(devices.problems.is_empty(), "{:?}", devices.problems);
    let check = |generic: &[&str], expect: &str| {
        let described = devices.add_to_description(&engine(generic));
        assert_eq!(described.devices.len(), 6);
        assert_eq!(format!("{:?}", described.generic_resources), expect);
    };
    check(&[], r#"{"gpu": Names({"nvidia.com/gpu=0", "nvidia.com/gpu=1"})}"#);
    check(&["gpu=4"], r#"{"gpu": Count(4)}"#);
    check(
        &["gpu=b.com/none", "card=a.com/fpga"],
        r#"{"card": Names({"a.com/fpga=x", "a.com/fpga=y"}), "gpu": Names({})}"#,
    );
}

#[test]
fn a_container_gets_each_devices_edits_and_the_shared_edits_once() {
    let (_directory, devices) = load_files(&[("a.yaml", GPU_CDI_YAML)]);
    let mut spec = ContainerSpec::new("a", ["true"]);
    let names = ["nvidia.com/gpu=0", "nvidia.com/gpu=1"].map(str::to_owned);
    devices.add_to_spec(&mut spec, &names).unwrap();
    let nodes: Vec<String> = spec
        .devices
        .iter()
        .map(|it| format!("{} {} {} {:?}", it.source.display(), it.target.display(), it.access, it.mode))
        .collect();
    let expect = [
        "/dev/null /dev/nvidiactl rwm None",
        "/dev/zero /dev/nvidia0 rw Some(438)",
        "/dev/nvidia1 /dev/nvidia1 rwm None",
    ];
    assert_eq!(nodes, expect);
    assert_eq!((spec.env.len(), spec.mounts.len(), spec.hooks.create_container.len()), (1, 1, 1));
    assert_eq!(spec.additional_groups, ["44"]);
    let error = devices.add_to_spec(&mut spec, &["nvidia.com/gpu=7".to_owned()]).unwrap_err();
    assert!(error.contains("device nvidia.com/gpu=7 not found"), "{error}");
}

#[test]
fn an_invalid_file_does_not_affect_other_files() {
    let check = |text: &str, expect: &str| {
        let (_directory, devices) = load_files(&[("a.json", FPGA_CDI_JSON), ("b.yaml", text)]);
        assert_eq!(devices.by_name.len(), 2, "{text}");
        let problems = &devices.problems;
        assert!(problems.len() == 1 && problems[0].contains(expect), "{problems:?}");
    };
    let file = |kind: &str, edits: &str| {
        format!("{{cdiVersion: 0.5.0, kind: {kind}, devices: [{{name: x, containerEdits: {{{edits}}}}}]}}")
    };
    check("[torn", "b.yaml");
    check(&file("gpu", ""), "vendor.com/class");
    check(&file("a.com/fpga", ""), "a.com/fpga=x is already defined in another CDI file");
    check(&file("b.com/x", "netDevices: []"), "netDevices");
    check(&file("b.com/x", "hooks: [{hookName: poststop, path: /x}]"), "poststop");
    check(&file("b.com/x", "deviceNodes: [{path: /etc/shadow}]"), "must be under /dev");
    check(&file("b.com/x", "").replace("0.5.0", "2.0.0"), "cdiVersion");
    // A YAML alias bomb, whose aliases expand exponentially.
    let bomb: String =
        (1..12).map(|n| format!("a{n}: &a{n} [*a{m}, *a{m}, *a{m}, *a{m}]\n", m = n - 1)).collect();
    check(&format!("a0: &a0 [x]\n{bomb}"), "b.yaml");
}

#[test]
fn numbers_in_yaml_may_be_quoted() {
    let (directory, _) = load_files(&[("a.yaml", &GPU_CDI_YAML.replace("gid: 44", "gid: \"44\""))]);
    assert_eq!(cdi_file::read(&directory.path().join("a.yaml")).err(), None);
}

#[test]
fn changed_files_are_detected() {
    let (directory, _) = load_files(&[]);
    let mut watch = DeviceWatch::new(vec![directory.path().to_owned()], engine(&[]));
    assert!(watch.engine.devices.is_empty() && !watch.reload_if_changed());
    fs::write(directory.path().join("a.json"), FPGA_CDI_JSON).unwrap();
    assert!(watch.reload_if_changed() && watch.engine.devices.contains("a.com/fpga=x"));
    assert!(!watch.reload_if_changed());
    fs::remove_file(directory.path().join("a.json")).unwrap();
    assert!(watch.reload_if_changed() && watch.engine.devices.is_empty());
}
