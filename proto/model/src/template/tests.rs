//! Tests of template expansion.

use super::*;
use crate::{FileKey, FileTarget, FileUse};

fn expanded(text: &str) -> String {
    let values = tmap! {
        "Name" => "web",
        "Replicas" => 3i64,
        "Ports" => vec![tmap! { "PublishedPort" => 8080i64 }, tmap! { "PublishedPort" => 9090i64 }],
        "Labels" => tmap! { "com.example.tier" => "front \"\n" },
    };
    match Template::parse(text).and_then(|template| template.expand_with(&values)) {
        Ok(filled) => filled,
        Err(error) => error.to_string(),
    }
}

fn context(labels: &BTreeMap<String, String>) -> TemplateContext<'_> {
    TemplateContext {
        service: ServiceId::from_u128(1),
        service_name: "web",
        service_labels: labels,
        task: TaskId::from_u128(2),
        slot: 3,
        node: NodeId::from_u128(4),
        hostname: "host-1",
        os: "linux",
        arch: "amd64",
        literal_text: false,
    }
}

#[test]
fn templates_are_go_templates_with_dockers_functions() {
    assert_eq!(expanded("{{.Name}}\t{{ .Replicas }}"), "web\t3");
    assert_eq!(expanded("{{range .Ports}}{{.PublishedPort}} {{end}}"), "8080 9090 ");
    assert_eq!(expanded("{{if gt .Replicas 2}}many{{else}}few{{end}}"), "many");
    assert_eq!(expanded("{{index .Labels \"com.example.tier\" | upper}}"), "FRONT \"\n");
    assert_eq!(expanded("{{json .Labels}}{{json .Replicas}}"), r#"{"com.example.tier":"front \"\n"}3"#);
    assert_eq!(expanded("{{join (split \"a,b\" \",\") \"\\n\"}}"), "a\nb");
    assert_eq!(expanded("{{truncate .Name 2}}|{{pad .Name 1 2}}|{{title .Name}}"), "we| web  |Web");
    assert_eq!(
        expanded("{{printf \"%s-%03d\" .Name .Replicas}} {{print 1 2}} {{slice .Name 1}}"),
        "web-003 1 2 eb"
    );
}

#[test]
fn invalid_templates_report_the_cause() {
    assert_eq!(expanded("{{.Nope}}"), "unknown field .Nope; known fields: Labels, Name, Ports, Replicas");
    assert!(expanded("{{.Name").starts_with("template \"{{.Name\": "));
    assert!(expanded("{{split .Name}}").contains("split TEXT SEPARATOR"));
}

/// Without the limits, each of these templates would use unbounded memory or time.
#[test]
fn templates_cannot_exhaust_time_or_memory() {
    let doubled = "{{$x = print $x $x}}".repeat(60);
    for greedy in [
        format!("{{{{$x := .Name}}}}{doubled}"),
        "{{range 1000000000}}{{range 1000000000}}{{end}}{{end}}".to_owned(),
        "{{$x := printf \"%60000s\" .Name}}{{range 10000}}{{$x}}{{end}}".to_owned(),
        "{{$x := printf \"%60000s\" .Name}}{{join (split $x \" \") $x}}".to_owned(),
        format!("{{{{$x := printf \"%60000s\" .Name}}}}{{{{printf \"{}\" $x}}}}", "%[1]s".repeat(1_000)),
        "{{define \"a\"}}{{template \"a\"}}{{end}}{{template \"a\"}}".to_owned(),
        format!("{{{{if 0}}}}{}{{{{end}}}}", "{{ else if 0}}".repeat(10_000)),
        format!("{{{{range 100000}}}}{}{{{{end}}}}", "{{if 1}}{{end}}".repeat(10_000)),
        format!("{{{{{}1{}}}}}", "(".repeat(20_000), ")".repeat(20_000)),
        format!("{}{}", "{{if 1}}".repeat(20_000), "{{end}}".repeat(20_000)),
    ] {
        let text = expanded(&greedy);
        assert!(text.starts_with("template"), "{}: {} bytes", &greedy[..40], text.len());
    }
}

#[test]
fn templates_can_use_task_fields() {
    let labels = BTreeMap::from([("tier".to_owned(), "front".to_owned())]);
    let facts = context(&labels);
    let text =
        "{{.Service.Name}}.{{.Task.Slot}}@{{.Node.Hostname}} {{.Service.Labels.tier}} {{.Node.Platform.OS}}";
    assert_eq!(facts.expand(text).unwrap(), "web.3@host-1 front linux");
    assert_eq!(facts.expand("{{if eq .Task.Slot \"3\"}}last{{end}}").unwrap(), "last");
    assert_eq!(facts.expand("{{.Task.Name}}").unwrap(), format!("web.3.{}", facts.task));
    let error = facts.expand("{{.Task.Slut}}").unwrap_err().to_string();
    assert!(error.starts_with("unknown field .Slut; known fields: .Service.ID, .Service.Name"), "{error}");
}

#[test]
fn task_templates_give_what_docker_swarm_gives() {
    let labels = BTreeMap::from([("a.b".to_owned(), "x y".to_owned())]);
    for (text, expected) in [
        (r#"{{join "-" .Service.Name .Task.Slot}}"#, "web-3"),
        (r#"{{.Task.Slot | join "." "a" "b"}}|{{join "-" "a"}}|{{join "-"}}"#, "a.b.3|a|"),
        (r#"[{{index .Service.Labels "absent"}}]{{index .Service.Labels "a.b"}}"#, "[]x y"),
        (r#"{{or (index .Service.Labels "absent") "default"}}"#, "default"),
        (r#"{{eq (index .Service.Labels "absent") ""}} {{len (index .Service.Labels "absent")}}"#, "true 0"),
        (r#"{{printf "%03s" .Task.Slot}}"#, "003"),
        (r#"{{printf "%d%%%02v|%3s|%-3s|%02s" 1 .Task.Slot "a" "b" "long"}}"#, "1%03|  a|b  |long"),
        (r#"{{printf "%.2s %q %x" .Service.Name .Task.Slot "a"}}"#, "we \"3\" 61"),
        (r#"{{slice .Node.Hostname 0 4}} {{len .Service.Labels}} {{not .Task.Slot}}"#, "host 1 false"),
        (r#"{{range $k, $v := .Service.Labels}}{{$k}}={{urlquery $v}}{{end}}"#, "a.b=x+y"),
        (
            r#"{{with .Node}}{{.Hostname}}{{end}} {{- /* note */ -}} {{.Service.Labels}}"#,
            "host-1map[a.b:x y]",
        ),
    ] {
        assert_eq!(context(&labels).expand(text).as_deref(), Ok(expected), "{text}");
        assert_eq!(TemplateContext { literal_text: true, ..context(&labels) }.expand(text).unwrap(), text);
    }
}

#[test]
fn a_template_with_fields_of_another_program_is_not_a_task_template() {
    for (text, expected) in [
        ("{{if .Service.Labels.tier}}{{.Task.Slot}}{{end}}", true),
        ("{{.Node.Hostname}} {{.Status}}", false),
        ("{{.Service.Labels.tier}} {{.Status}}", false),
        ("{{range .Service.Tags}}{{.}}{{end}}", false),
        ("{{.Node.ID}}{{", false),
    ] {
        assert_eq!(TemplateContext::is_task_template(text), expected, "{text}");
    }
}

#[test]
fn file_templates_can_use_other_files_and_variables() {
    let usage = |kind, name: &str, target| FileUse {
        file: FileKey { kind, name: name.to_owned(), version: 1 },
        target,
    };
    let path =
        |path: &str| FileTarget::Path { path: path.to_owned(), uid: 0, gid: 0, mode: 0o444, writable: false };
    let files = vec![
        usage(FileKind::Config, "conf", path("/etc/conf")),
        usage(FileKind::Secret, "password-7", path("/run/secrets/password")),
    ];
    let container =
        ContainerSpec { env: vec!["MODE=of {{.Service.Name}}".to_owned()], files, ..Default::default() };
    let fill = |text: &str| {
        let files = vec![(FileContent(text.to_owned().into()), true), (FileContent("{{x}}".into()), false)];
        let filled = context(&BTreeMap::new()).expand_files(&container, files);
        filled.map(|files| String::from_utf8(files[0].0.to_vec()).unwrap()).map_err(|error| error.to_string())
    };
    assert_eq!(fill("{{env \"MODE\"}}{{env \"NONE\"}} {{.Task.Slot}}").unwrap(), "of web 3");
    for name in ["password", "password-7", "/run/secrets/password"] {
        assert_eq!(fill(&format!("pw={{{{secret \"{name}\"}}}}")).unwrap(), "pw={{x}}");
    }
    let error = fill("{{config \"other\"}}").unwrap_err();
    assert!(error.starts_with("config conf: ") && error.contains("config \"other\" not found"), "{error}");
}

#[test]
fn an_expanded_path_cannot_leave_its_directory() {
    let labels =
        BTreeMap::from([("up".to_owned(), "../../etc".to_owned()), ("down".to_owned(), "a/b".to_owned())]);
    let path = |text: &str| context(&labels).expand_path(text);
    assert_eq!(path("/srv/{{.Service.Labels.down}}").unwrap(), "/srv/a/b");
    assert!(
        path("/srv/{{.Service.Labels.up}}").unwrap_err().to_string().contains("must stay inside \"/srv/\"")
    );
    assert!(path("{{.Service.Name}}").is_err());
}

#[test]
fn lookup_functions_return_texts_by_name() {
    let secret: TemplateLookup = Arc::new(|name| (name == "password").then(|| "s3cret".to_owned()));
    let fill = |text| {
        Template::parse_with(text, [("secret", secret.clone())])?.expand(&BTreeMap::<String, String>::new())
    };
    assert_eq!(fill("pw={{secret \"password\"}}").unwrap(), "pw=s3cret");
    assert!(fill("{{secret \"other\"}}").unwrap_err().to_string().contains("secret \"other\" not found"));
}
