//! What is told of a claim: who uses it, which devices it was given, and how these are.

use tricorn_meta::names;

use super::{binding_conditions, bounded, object, opaque, pool, reference, references, requested, text_of, toleration, unique};
use crate::kinds::addresses::{block, without_zeros};
use crate::kinds::check::{At, Errors};
use crate::kinds::pod::scheduling;
use crate::kinds::{conditions, volume};

const RESERVED_MAX: usize = 256;
const RESULTS_MAX: usize = 32;
/// Those of the class, and those of the claim.
const CONFIGS_MAX: usize = 64;

/// The rules for a change of a claim's status.
pub(crate) fn status(at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    let (status, then) = (at.get("status"), before.get("status"));
    let (reserved, allocation) = (status.get("reservedFor"), status.get("allocation"));
    let consumers = bounded(&reserved, RESERVED_MAX, errors);
    consumers.iter().for_each(|consumer| consumer.needs(&["resource", "name", "uid"], errors));
    unique(&consumers, |consumer| text_of(&consumer.get("uid")), errors);
    let given: Vec<String> = allocation.at("devices.results").items().map(|result| identity(&result)).collect();
    let devices: Vec<At<'_>> = status.get("devices").items().collect();
    devices.iter().for_each(|one| device(one, &given, errors));
    unique(&devices, identity, errors);
    if !reserved.is_empty() && !allocation.is_set() {
        reserved.forbidden("may not be specified when `allocated` is not set", errors);
    } else if at.at("metadata.deletionTimestamp").is_set() {
        let old = then.get("reservedFor");
        if reserved.items().any(|new| !old.items().any(|o| o.value == new.value)) {
            reserved.forbidden("new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set", errors);
        }
    }
    if then.get("allocation").is_set() && allocation.is_set() {
        allocation.unchanged(&then.get("allocation"), errors);
    } else if allocation.is_set() {
        allocated(&allocation, &requested(&at.at("spec.devices")), errors);
    }
}

/// Which device it is, and which share of it.
fn identity(device: &At<'_>) -> String {
    let parts = ["driver", "pool", "device", "shareID"].map(|key| text_of(&device.get(key)));
    parts.iter().filter(|part| !part.is_empty()).map(String::as_str).collect::<Vec<_>>().join("/")
}

/// What was given for a claim's requests.
fn allocated(at: &At<'_>, known: &[String], errors: &mut Errors) {
    for result in bounded(&at.at("devices.results"), RESULTS_MAX, errors) {
        reference(&result.get("request"), known, errors);
        named(&result, errors);
        binding_conditions(&result, errors);
        result.get("tolerations").items().for_each(|t| toleration(&t, errors));
    }
    for config in bounded(&at.at("devices.config"), CONFIGS_MAX, errors) {
        config.get("source").required_one_of(&["FromClaim", "FromClass"], errors);
        references(&config.get("requests"), known, errors);
        opaque(&config, errors);
    }
    if at.get("nodeSelector").is_set() {
        scheduling::node_selector(&at.get("nodeSelector"), errors);
    }
}

/// The names of a device.
fn named(at: &At<'_>, errors: &mut Errors) {
    volume::driver(&at.get("driver"), errors);
    pool(&at.get("pool"), errors);
    at.get("device").named(names::dns1123_label, errors);
    let share = at.get("shareID");
    if share.is_set() {
        uid(&share, errors);
    }
}

fn uid(at: &At<'_>, errors: &mut Errors) {
    let text = at.text();
    let has_form = |(i, b): (usize, u8)| if matches!(i, 8 | 13 | 18 | 23) { b == b'-' } else { b.is_ascii_hexdigit() };
    if text.len() != 36 {
        at.invalid(format!("error validating uid: invalid UUID length: {}", text.len()), errors);
    } else if !text.bytes().enumerate().all(has_form) {
        at.invalid("error validating uid: invalid UUID format", errors);
    } else if text.bytes().any(|b| b.is_ascii_uppercase()) {
        let form = "`xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters";
        at.invalid(format!("uid must be in RFC 4122 normalized form, {form}"), errors);
    }
}

const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;
const INTERFACE_MAX_BYTES: usize = 256;
const HARDWARE_MAX_BYTES: usize = 128;

/// What its driver says of a device.
fn device(at: &At<'_>, given: &[String], errors: &mut Errors) {
    named(at, errors);
    if !given.contains(&identity(at)) {
        at.invalid_as(identity(at), "must be an allocated device in the claim", errors);
    }
    at.get("conditions").at_most_items(CONDITIONS_MAX, errors);
    conditions::rules(&at.get("conditions"), errors);
    if at.get("data").is_set() {
        object(&at.get("data"), errors);
    }
    let network = at.get("networkData");
    network.get("interfaceName").at_most_bytes(INTERFACE_MAX_BYTES, errors);
    network.get("hardwareAddress").at_most_bytes(HARDWARE_MAX_BYTES, errors);
    let addresses = bounded(&network.get("ips"), ADDRESSES_MAX, errors);
    addresses.iter().for_each(|address| interface_address(address, errors));
    unique(&addresses, text_of, errors);
}

/// An address with the length of its network's prefix, written in the one way there is.
fn interface_address(at: &At<'_>, errors: &mut Errors) {
    let text = at.text();
    let loosely = || text.split_once('/').and_then(|(address, bits)| block(&format!("{}/{bits}", without_zeros(address))));
    let Some((address, bits)) = block(text).or_else(loosely) else {
        return at.invalid("must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)", errors);
    };
    let plain = address.to_canonical();
    // An IPv4 address inside of an IPv6 one has 96 bits before it.
    let bits = if plain == address { bits } else { bits.saturating_sub(96) };
    let canonical = format!("{plain}/{bits}");
    if canonical != text {
        at.invalid(format!("must be in canonical form ({canonical:?})"), errors);
    }
}
