use super::*;

fn gpu() -> Device {
    let attributes = [
        ("model", DeviceAttribute::String("a100")),
        ("cores", DeviceAttribute::Int(108)),
        ("firmware", DeviceAttribute::Version("1.2.3+build")),
        ("pci.example.com/fast", DeviceAttribute::Bool(true)),
    ];
    Device::new("dra.example.com", false, attributes, [("memory", "40Gi")]).unwrap()
}

fn matches(expression: &str) -> Result<bool, String> {
    let selector = DeviceSelector::compile(expression).map_err(|error| error.to_string())?;
    selector.matches(&gpu()).map(|(matches, _)| matches).map_err(|error| error.to_string())
}

#[test]
fn selectors_read_attributes_and_capacity_by_domain() {
    for expression in [
        "device.driver == 'dra.example.com' && !device.allowMultipleAllocations",
        "device.attributes['pci.example.com'].fast",
        "device.attributes['dra.example.com'].firmware == semver('1.2.3')",
        "device.attributes['dra.example.com'].firmware.isGreaterThan(semver('1.0.0'))",
        "device.capacity['dra.example.com'].memory.compareTo(quantity('40Gi')) == 0",
        "cel.bind(gpu, device.attributes['dra.example.com'], gpu.model == 'a100' && cel.bind(n, gpu.cores, n > 100))",
        "device.attributes['unknown'].size() == 0 && !has(device.capacity['unknown'].memory)",
        "!('unknown' in device.attributes) && device.attributes.size() == 2",
        "device.attributes['unknown'].?cores.orValue(1) == 1",
    ] {
        assert_eq!(matches(expression), Ok(true), "{expression}");
    }
    assert_eq!(matches("device.attributes['dra.example.com'].cores < 100"), Ok(false));
}

#[test]
fn mistakes_are_reported_in_upstreams_words() {
    for (expression, expected) in [
        ("1", "must evaluate to bool or the unknown type, not int"),
        ("device.name == 'a'", "compilation failed: ERROR: <input>:1:7: undefined field 'name'"),
        ("cel.bind(a.b, 1, true)", "cel.bind() variable names must be simple identifiers"),
        ("device.attributes['unknown'].cores > 1", "no such key: cores"),
        ("device.attributes['dra.example.com'].model", "CEL result of type string could not be converted to bool"),
    ] {
        let error = matches(expression).unwrap_err();
        assert!(error.contains(expected), "{expression}: {error}");
    }
    assert!(Env::new().check("cel.bind(a, true, a)").is_err(), "only selectors have cel.bind");
    assert!(Device::new("d", false, [("v", DeviceAttribute::Version("1"))], []).is_err());
}

#[test]
fn estimates_are_those_of_kubernetes() {
    for (expression, expected) in [
        ("device.driver == 'dra.example.com'", 4),
        ("device.allowMultipleAllocations == true", 3),
        ("'a' in device.attributes", 3),
        ("cel.bind(dra, device.attributes['dra.example.com'], dra.name)", 15),
        ("device.attributes.exists_one(x, x == 'dra.example.com')", 164),
        ("device.capacity['dra.example.com'].exists_one(x, x == 'memory')", 133),
        ("device.attributes['dra.example.com'].services.matches('[^a]?sym')", 18),
        ("device.attributes['dra.example.com'].services.split('example').size() >= 2", 19),
        ("device.capacity['dra.example.com'].name.isGreaterThan(quantity('1Ki'))", 6),
    ] {
        assert_eq!(DeviceSelector::compile(expression).unwrap().max_cost(), expected, "{expression}");
    }
    let nested = ["a", "b", "c", "d"].iter().fold("true".to_owned(), |body, name| format!("device.attributes.all({name}, {body})"));
    assert!(DeviceSelector::compile(&nested).unwrap().max_cost() > DeviceSelector::MAX_COST);
}
