//! Checks that each promise on the page of guarantees names tests, and that those exist.

use super::{Tree, real_tree};

const PAGE: &str = "src/docs/reference/guarantees.md";

/// Whether a name is that of a test function, of a scenario of the simulator or of a test script.
fn is_test(tree: &Tree, name: &str) -> bool {
    if name.starts_with("tests/") {
        return name.ends_with(".sh") && tree.contains_key(name);
    }
    let (function, scenario) = (format!("fn {name}() {{"), format!("(\"{name}\", ||"));
    let has_function = |text: &String| {
        text.split("#[test]").skip(1).any(|rest| {
            let mut lines = rest.lines().skip(1).map(str::trim);
            lines
                .find(|line| !line.starts_with("#["))
                .is_some_and(|line| line.starts_with(&function))
        })
    };
    tree.get("tests/sim/main.rs").is_some_and(|text| text.contains(&scenario))
        || tree.iter().any(|(path, text)| path.ends_with(".rs") && has_function(text))
}

fn violations(tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    for promise in tree[PAGE].split("\n- ").skip(1) {
        let promise = promise.split("\n\n").next().unwrap();
        let tests = promise.split_once("Tests:").map_or("", |(_, tests)| tests);
        let names = Vec::from_iter(tests.split('`').skip(1).step_by(2));
        if names.is_empty() {
            found.push(format!("this promise names no test: {promise}"));
        }
        let missing = names.into_iter().filter(|name| !is_test(tree, name));
        found.extend(missing.map(|name| format!("there is no test {name}")));
    }
    found
}

#[test]
fn each_guarantee_names_tests_that_exist() {
    let tree = real_tree();
    assert_eq!(violations(&tree), [""; 0]);
    assert!(tree[PAGE].matches("\n- ").count() > 10, "the page has lost its promises");
}

#[test]
fn a_promise_without_a_test_or_with_a_missing_one_is_found() {
    let page = "# G\n\n- A.\n  Tests: `real`, `helper`,\n  `tests/gone.sh`.\n- B, with `real`.\n";
    let source = "#[test]\n#[ignore]\nfn real() {}\nfn helper() {}\n";
    let tree = Tree::from([(PAGE.into(), page.into()), ("src/a.rs".into(), source.into())]);
    let expected = [
        "there is no test helper",
        "there is no test tests/gone.sh",
        "this promise names no test: B, with `real`.\n",
    ];
    assert_eq!(violations(&tree), expected);
}
