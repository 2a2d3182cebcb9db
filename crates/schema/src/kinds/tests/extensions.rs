//! Validation tests for kinds that extend the API.
use super::*;

#[test]
fn custom_resource_definitions() {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let mut toys = Fixture::new(
        "apiextensions.k8s.io",
        "CustomResourceDefinition",
        false,
        json!({"spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": "toys", "kind": "Toy"}, "versions": [version]}}),
    );
    toys.good["metadata"]["name"] = json!("toys.example.com");
    let spec = |s: Value| json!({"spec": s});
    let with = |v: Value| json!({"spec": {"versions": [merged(version.clone(), &v)]}});
    let schema = |s: Value| with(json!({"schema": {"openAPIV3Schema": {"properties": {"spec": s}}}}));
    const SPEC: &str = "spec.validation.openAPIV3Schema.properties[spec]";
    let column = |path: &str| with(json!({"additionalPrinterColumns": [{"name": "a", "type": "string", "jsonPath": path}]}));
    let scale = |s: Value| with(json!({"subresources": {"scale": s}}));
    toys.accepts(&[
        json!({}),
        with(json!({"deprecated": true, "deprecationWarning": "old"})),
        with(json!({"subresources": {"scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}}})),
        with(json!({"additionalPrinterColumns": [{"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}]})),
        column(r#".status.conditions[?(@.type=="Ready")].status"#),
        column(".spec.a["),
        scale(json!({"specReplicasPath": ".spec.a", "statusReplicasPath": ".status.a", "labelSelectorPath": ""})),
        schema(json!({"type": "object", "properties": {"a": {"x-kubernetes-int-or-string": true}, "b": {"type": "array", "items": {"type": "string"}}}})),
        schema(json!({"x-kubernetes-preserve-unknown-fields": true})),
        schema(json!({"type": "string", "x-kubernetes-int-or-string": true})),
        schema(json!({"type": "object", "x-kubernetes-embedded-resource": true, "properties": {
            "metadata": {"type": "object", "properties": {"labels": {"type": "object", "default": {}}}}}})),
        schema(json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true})),
        schema(json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "object", "x-kubernetes-map-type": "atomic"}})),
        schema(json!({"type": "object", "additionalProperties": {"type": "string"}})),
        schema(json!({"type": "object", "default": {}, "required": ["n"], "properties": {"n": {"type": "integer", "minimum": 1, "default": 1}}})),
        schema(json!({"type": "object", "properties": {"a": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}}})),
        schema(json!({"type": "object", "properties": {"a": {"type": "string"}, "b": {"type": "string"}}, "oneOf": [{"required": ["a"]}, {"required": ["b"]}]})),
        spec(json!({"conversion": {"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://a/b"}}}})),
    ]);
    toys.rejects(&[
        (
            json!({"metadata": {"name": "x.example.com"}}),
            "metadata.name: Invalid value: \"x.example.com\": must be spec.names.plural+\".\"+spec.group",
        ),
        (spec(json!({"group": "example"})), "spec.group: Invalid value: \"example\": should be a domain with at least one dot"),
        (
            spec(json!({"group": "a.k8s.io"})),
            "metadata.annotations[api-approved.kubernetes.io]: Required value: protected groups must have approval annotation",
        ),
        (spec(json!({"scope": "x"})), "spec.scope: Unsupported value: \"x\": supported values: \"Cluster\", \"Namespaced\""),
        (spec(json!({"names": {"listKind": "Toy"}})), "spec.names.listKind: Invalid value: \"Toy\": kind and listKind may not be the same"),
        (spec(json!({"names": {"shortNames": ["A"]}})), "spec.names.shortNames[0]: Invalid value: \"A\": a DNS-1035 label"),
        (spec(json!({"versions": [version, version]})), "spec.versions: Invalid value: "),
        (with(json!({"storage": false})), "spec.versions: Invalid value: "),
        (
            with(json!({"deprecationWarning": "x"})),
            "spec.versions[0].deprecationWarning: Invalid value: \"x\": can only be set for deprecated versions",
        ),
        (with(json!({"schema": null})), "spec.versions[0].schema.openAPIV3Schema: Required value"),
        (
            with(json!({"schema": {"openAPIV3Schema": {"type": "string"}}})),
            "spec.validation.openAPIV3Schema.type: Invalid value: \"string\": must be object at the root",
        ),
        (
            with(json!({"additionalPrinterColumns": [{"name": "a", "type": "x", "jsonPath": ".a"}]})),
            "spec.additionalPrinterColumns[0].type: Invalid value: \"x\": must be one of boolean,date,integer,number,string",
        ),
        (
            with(json!({"subresources": {"scale": {"specReplicasPath": ".a", "statusReplicasPath": ".status.a"}}})),
            "spec.subresources.scale.specReplicasPath: Invalid value: \".a\": should be a json path under .spec",
        ),
        (
            scale(json!({"specReplicasPath": "spec.a", "statusReplicasPath": ".status.a"})),
            "spec.subresources.scale.specReplicasPath: Invalid value: \"spec.a\": must be a simple json path starting with .",
        ),
        (
            column("$.spec.a"),
            "spec.additionalPrinterColumns[0].JSONPath: Invalid value: \"$.spec.a\": must be a simple json path starting with .",
        ),
        (schema(json!({})), &format!("{SPEC}.type: Required value: must not be empty for specified object fields")),
        (schema(json!({"type": "string", "pattern": "("})), &format!("{SPEC}.pattern: Invalid value: \"(\": must be a valid regular expression")),
        (schema(json!({"type": "array"})), &format!("{SPEC}.items: Required value: must be specified")),
        (schema(json!({"type": "thing"})), &format!("{SPEC}.type: Unsupported value: \"thing\": supported values: \"array\", \"boolean\"")),
        (schema(json!({"type": "object", "allOf": [{"$ref": "x"}]})), &format!("{SPEC}.allOf[0].$ref: Forbidden: $ref is not supported")),
        (schema(json!({"type": "object", "$ref": "#/x"})), &format!("{SPEC}.$ref: Forbidden: $ref is not supported")),
        (
            schema(json!({"type": "object", "properties": {"a": {"type": "string"}}, "additionalProperties": {"type": "string"}})),
            &format!("{SPEC}.additionalProperties: Forbidden: additionalProperties and properties are mutual exclusive"),
        ),
        (
            schema(json!({"type": "string", "x-kubernetes-list-type": "set"})),
            &format!("{SPEC}.type: Invalid value: \"string\": must be array if x-kubernetes-list-type is specified"),
        ),
        (
            schema(json!({"type": "object", "properties": {"n": {"type": "integer", "default": "one"}}})),
            &format!("{SPEC}.properties[n].default: Invalid value: \"string\": "),
        ),
        (
            schema(json!({"type": "object", "default": {"m": 1}, "properties": {"n": {"type": "integer"}}})),
            &format!("{SPEC}.default: Invalid value: {{\"m\":1}}: must not have unknown fields"),
        ),
        (
            schema(json!({"type": "object", "anyOf": [{"type": "object"}]})),
            &format!("{SPEC}.anyOf[0].type: Forbidden: must be empty to be structural"),
        ),
        (
            schema(json!({"type": "object", "not": {"properties": {"a": {"default": 1}}}})),
            &format!("{SPEC}.not.properties[a].default: Forbidden: must be undefined to be structural"),
        ),
        (
            schema(json!({"type": "object", "x-kubernetes-embedded-resource": true})),
            &format!("{SPEC}.properties: Required value: must not be empty if x-kubernetes-embedded-resource is true without"),
        ),
        (
            schema(json!({"x-kubernetes-preserve-unknown-fields": true, "x-kubernetes-embedded-resource": true})),
            &format!("{SPEC}.type: Required value: must be object if x-kubernetes-embedded-resource is true"),
        ),
        (
            schema(json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "object"}})),
            &format!("{SPEC}.items.x-kubernetes-map-type: Invalid value: null: must be atomic as item of a list with x-kubernetes-list-type=set"),
        ),
        (
            schema(json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string", "nullable": true}})),
            &format!("{SPEC}.items.nullable: Forbidden: cannot be nullable when x-kubernetes-list-type is set"),
        ),
        (
            schema(json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"], "items": {
                "type": "object", "properties": {"k": {"type": "string"}}}})),
            &format!("{SPEC}.items.properties[k].default: Required value: this property is in x-kubernetes-list-map-keys, so it must have"),
        ),
        (
            schema(json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"], "items": {
                "type": "object", "required": ["k"], "properties": {"k": {"type": "object"}}}})),
            &format!("{SPEC}.items.properties[k].type: Invalid value: \"object\": must be a scalar type if parent array's"),
        ),
        (
            with(json!({"schema": {"openAPIV3Schema": {"properties": {"metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}}}}})),
            "spec.validation.openAPIV3Schema.properties[metadata]: Forbidden: must not specify anything other than name and generateName",
        ),
        (spec(json!({"preserveUnknownFields": true})), "spec.preserveUnknownFields: Invalid value: true: cannot set to true"),
        (
            spec(json!({"conversion": {"strategy": "Webhook"}})),
            "spec.conversion.webhookClientConfig: Required value: required when strategy is set to Webhook",
        ),
    ]);
    toys.check_updates(
        None,
        &[
            (json!({}), spec(json!({"versions": [version, {"name": "v2", "served": true, "storage": false, "schema": {"openAPIV3Schema": {"type": "object"}}}]})), ""),
            (json!({}), spec(json!({"names": {"kind": "Doll"}})), ""),
        ],
    );
    let mut old = toys.prepared(&json!({}));
    old["status"] = json!({"conditions": [{"type": "Established", "status": "True"}], "storedVersions": ["v1"]});
    let errors_for = |change: Value| {
        texts(&validate_update("apiextensions.k8s.io", "CustomResourceDefinition", &merged(old.clone(), &change), &old, None))
    };
    assert_eq!(errors_for(spec(json!({"names": {"kind": "Doll"}}))), ["spec.names.kind: Invalid value: \"Doll\": field is immutable"]);
    // The approval annotation of a protected group cannot be removed.
    let approval = json!({"api-approved.kubernetes.io": "https://a/b"});
    let guarded = json!({"metadata": {"name": "toys.a.k8s.io", "annotations": approval}, "spec": {"group": "a.k8s.io"}});
    let approved = merged(old.clone(), &guarded);
    let taken = merged(approved.clone(), &json!({"metadata": {"annotations": null}}));
    let found = texts(&validate_update("apiextensions.k8s.io", "CustomResourceDefinition", &taken, &approved, None));
    assert!(found.len() == 1 && found[0].starts_with("metadata.annotations[api-approved.kubernetes.io]: Required value: "), "{found:#?}");
    assert!(validate_update("apiextensions.k8s.io", "CustomResourceDefinition", &taken, &taken, None).is_empty());
    let renamed = spec(json!({"versions": [merged(version.clone(), &json!({"name": "v2"}))]}));
    assert_eq!(errors_for(renamed.clone())[0], "status.storedVersions: Invalid value: [\"v1\"]: must have the storage version v2");
    // With `storedVersions` as preparation would set it.
    let found = errors_for(merged(renamed, &json!({"status": {"storedVersions": ["v1", "v2"]}})));
    assert_eq!(found.len(), 1, "{found:#?}");
    assert!(found[0].starts_with("status.storedVersions[0]: Invalid value: \"v1\": missing from spec.versions; v1 was previously a"));
    assert!(found[0].ends_with(" ensures no data remains persisted in v1 and removes v1 from status.storedVersions"));
}

#[test]
fn selectable_fields_must_be_declared_scalars() {
    let properties = json!({
        "metadata": {"type": "object", "properties": {"name": {"type": "string"}}},
        "spec": {"type": "object", "properties": {
            "color": {"type": "string"}, "size": {"type": "integer"}, "parts": {"type": "array", "items": {"type": "string"}},
            "tags": {"type": "object", "additionalProperties": {"type": "string"}},
        }},
    });
    let errors_for = |paths: &[&str]| {
        let fields: Vec<_> = paths.iter().map(|path| json!({"jsonPath": path})).collect();
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema, "selectableFields": fields});
        let toys = json!({"metadata": {"name": "toys.example.com"}, "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": "toys", "kind": "Toy"}, "versions": [version]}});
        Fixture::new("apiextensions.k8s.io", "CustomResourceDefinition", false, toys).create_errors(&json!({}))
    };
    assert_eq!(errors_for(&[".spec.color", ".spec.size", ".spec.tags.any"]), Vec::<String>::new());
    const WHERE: &str = "spec.selectableFields";
    const TYPES: &str =
        "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
    let cases = [
        ("", "Required value".to_owned()),
        ("spec.color", "Invalid value: \"spec.color\": is an invalid path: expected [ or . but got: spec".to_owned()),
        (".spec.", "Invalid value: \".spec.\": is an invalid path: unexpected end of JSON path".to_owned()),
        (".spec.parts[0]", "Invalid value: \".spec.parts[0]\": is an invalid path: array notation is not allowed".to_owned()),
        (".spec.shape", "Invalid value: \".spec.shape\": is an invalid path: does not refer to a valid field".to_owned()),
        (".spec.parts", format!("Invalid value: \".spec.parts\": {TYPES}")),
        (".metadata.name", "Invalid value: \".metadata.name\": must not point to fields in metadata".to_owned()),
    ];
    for (path, expected) in cases {
        assert_eq!(errors_for(&[path]), [format!("{WHERE}[0].jsonPath: {expected}")], "{path}");
    }
    assert_eq!(errors_for(&[".spec.color", ".spec.color"]), [format!("{WHERE}[1].jsonPath: Duplicate value: \".spec.color\"")]);
    let many: Vec<_> = (0..9).map(|i| format!(".spec.tags.t{i}")).collect();
    let many: Vec<_> = many.iter().map(String::as_str).collect();
    assert_eq!(errors_for(&many), [format!("{WHERE}: Too many: 9: must have at most 8 items")]);
}

#[test]
fn aggregated_servers() {
    let mut services = Fixture::new(
        "apiregistration.k8s.io",
        "APIService",
        false,
        json!({"spec": {"group": "a.b", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1, "service": {"name": "s", "namespace": "n"}}}),
    );
    services.good["metadata"]["name"] = json!("v1.a.b");
    let spec = |s: Value| json!({"spec": s});
    services.accepts(&[json!({}), spec(json!({"service": null}))]);
    services.rejects(&[
        (spec(json!({"versionPriority": 1001})), "spec.versionPriority: Invalid value: 1001: must be positive and less than 1000"),
        (spec(json!({"service": {"name": ""}})), "spec.service.name: Required value"),
        (
            spec(json!({"service": {"port": 0}})),
            "spec.service.port: Invalid value: 0: port is not valid: must be between 1 and 65535, inclusive",
        ),
        (spec(json!({"group": "", "version": "v2"})), "spec.group: Required value: only v1 may have an empty group"),
        (spec(json!({"version": ""})), "spec.version: Invalid value: \"\": a DNS-1035 label must consist of"),
        (
            spec(json!({"service": null, "insecureSkipTLSVerify": true})),
            "spec.insecureSkipTLSVerify: Invalid value: true: local APIServices may not have insecureSkipTLSVerify",
        ),
        (
            spec(json!({"caBundle": "YQ==", "insecureSkipTLSVerify": true})),
            "spec.insecureSkipTLSVerify: Invalid value: true: may not be true if caBundle is present",
        ),
    ]);
}

#[test]
fn webhooks() {
    let hook = |h: Value| {
        let good = json!({"name": "a.b.c", "sideEffects": "None", "admissionReviewVersions": ["v1"], "clientConfig": {"service": {"name": "s", "namespace": "n"}}});
        json!({"webhooks": [merged(good, &h)]})
    };
    let rule = |r: Value| {
        hook(
            json!({"rules": [merged(json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}), &r)]}),
        )
    };
    let hooks = Fixture::new("admissionregistration.k8s.io", "MutatingWebhookConfiguration", false, json!({}));
    hooks.accepts(&[
        hook(json!({})),
        rule(json!({"resources": ["pods", "pods/*"]})),
        hook(json!({"clientConfig": {"service": null, "url": "https://a/b"}, "matchConditions": [{"name": "a", "expression": "true"}]})),
    ]);
    hooks.rejects(&[
        (hook(json!({"name": "a.b"})), "webhooks[0].name: Invalid value: \"a.b\": should be a domain with at least three segments separated by dots"),
        (hook(json!({"sideEffects": "Some"})), "webhooks[0].sideEffects: Unsupported value: \"Some\": supported values: \"None\", \"NoneOnDryRun\""),
        (hook(json!({"sideEffects": null})), "webhooks[0].sideEffects: Required value: must specify one of None, NoneOnDryRun"),
        (hook(json!({"timeoutSeconds": 31})), "webhooks[0].timeoutSeconds: Invalid value: 31: the timeout value must be between 1 and 30 seconds"),
        (hook(json!({"admissionReviewVersions": ["v2"]})), "webhooks[0].admissionReviewVersions: Invalid value: [\"v2\"]: must include at least one of v1, v1beta1"),
        (hook(json!({"clientConfig": {"url": "https://a"}})), "webhooks[0].clientConfig: Required value: exactly one of url or service is required"),
        (hook(json!({"clientConfig": {"service": null, "url": "http://a"}})), "webhooks[0].clientConfig.url: Invalid value: \"http\": 'https' is the only allowed URL scheme; desired format: https://host[/path]"),
        (hook(json!({"clientConfig": {"service": null, "url": "https://a?b"}})), "webhooks[0].clientConfig.url: Invalid value: \"b\": query parameters are not permitted in the URL"),
        (hook(json!({"clientConfig": {"service": {"path": "a"}}})), "webhooks[0].clientConfig.service.path: Invalid value: \"a\": must start with a '/'"),
        (hook(json!({"matchConditions": [{"name": "a"}]})), "webhooks[0].matchConditions[0].expression: Required value"),
        (rule(json!({"operations": ["*", "CREATE"]})), "webhooks[0].rules[0].operations: Invalid value: [\"*\",\"CREATE\"]: if '*' is present, must not specify other operations"),
        (rule(json!({"operations": ["READ"]})), "webhooks[0].rules[0].operations[0]: Unsupported value: \"READ\": supported values: \"*\", \"CONNECT\", \"CREATE\", \"DELETE\", \"UPDATE\""),
        (rule(json!({"resources": ["pods/*", "pods/log"]})), "webhooks[0].rules[0].resources[1]: Invalid value: \"pods/log\": if 'pods/*' is present, must not specify pods/log"),
        (rule(json!({"scope": "x"})), "webhooks[0].rules[0].scope: Unsupported value: \"x\""),
    ]);
}

#[test]
fn policies() {
    let matching = json!({"resourceRules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}]});
    let of = |kind, good| Fixture::new("admissionregistration.k8s.io", kind, false, good);
    let policies =
        of("ValidatingAdmissionPolicy", json!({"spec": {"matchConstraints": matching, "validations": [{"expression": "true"}]}}));
    let spec = |s: Value| json!({"spec": s});
    policies.accepts(&[json!({}), spec(json!({"paramKind": {"apiVersion": "a.b/v1", "kind": "K"}, "variables": [{"name": "a", "expression": "1"}], "auditAnnotations": [{"key": "k", "valueExpression": "''"}]}))]);
    policies.rejects(&[
        (
            spec(json!({"validations": []})),
            "spec.validations: Required value: validations or auditAnnotations must contain at least one item",
        ),
        (
            spec(json!({"validations": [{"expression": " "}]})),
            "spec.validations[0].expression: Required value: expression is not specified",
        ),
        (
            spec(json!({"validations": [{"expression": "true", "message": "a\nb"}]})),
            "spec.validations[0].message: Invalid value: \"a\\nb\": must not contain line breaks",
        ),
        (
            spec(json!({"validations": [{"expression": "params.a == 1"}]})),
            "spec.validations[0].expression: Invalid value: \"params.a == 1\": compilation failed: ERROR: <input>:1:1: undeclared",
        ),
        (
            spec(json!({"variables": [{"name": "a", "expression": "1"}], "validations": [{"expression": "variables.a"}]})),
            "spec.validations[0].expression: Invalid value: \"variables.a\": must evaluate to bool but got int",
        ),
        (spec(json!({"matchConstraints": null})), "spec.matchConstraints: Required value"),
        (
            spec(json!({"paramKind": {"apiVersion": "a/b/c", "kind": "K"}})),
            "spec.paramKind.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: a/b/c",
        ),
        (
            spec(json!({"variables": [{"name": "a-b", "expression": "1"}]})),
            "spec.variables[0].name: Invalid value: \"a-b\": must be a valid CEL identifier",
        ),
        (
            spec(json!({"variables": [{"name": "namespace", "expression": "1"}]})),
            "spec.variables[0].name: Invalid value: \"namespace\": must be a valid CEL identifier",
        ),
        (
            spec(json!({"validations": [{"expression": "true", "reason": "Unauthorized"}]})),
            "spec.validations[0].reason: Unsupported value: \"Unauthorized\": supported values: \"Forbidden\", \"Invalid\", \"Req",
        ),
        (
            spec(json!({"auditAnnotations": [{"key": "k", "valueExpression": "1".repeat(5121)}]})),
            "spec.auditAnnotations[0].valueExpression: Required value: must not exceed 5120 bytes in length",
        ),
    ]);
    let bindings = of("ValidatingAdmissionPolicyBinding", json!({"spec": {"policyName": "p", "validationActions": ["Deny"]}}));
    bindings.accepts(&[json!({}), spec(json!({"paramRef": {"name": "n", "parameterNotFoundAction": "Deny"}}))]);
    bindings.rejects(&[
        (spec(json!({"policyName": ""})), "spec.policyName: Required value"),
        (
            spec(json!({"validationActions": ["Deny", "Warn"]})),
            "spec.validationActions: Invalid value: [\"Deny\",\"Warn\"]: must not contain both Deny and Warn",
        ),
        (spec(json!({"validationActions": []})), "spec.validationActions: Required value: at least one validation action is required"),
        (spec(json!({"paramRef": {"name": "n"}})), "spec.paramRef.parameterNotFoundAction: Required value"),
        (
            spec(json!({"paramRef": {"parameterNotFoundAction": "Deny"}})),
            "spec.paramRef: Required value: one of name or selector must be specified",
        ),
    ]);
    let patch = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'remove', path: '/a'}]"}});
    let changing =
        of("MutatingAdmissionPolicy", spec(json!({"matchConstraints": matching, "mutations": [patch], "reinvocationPolicy": "Never"})));
    let mutation = |m: Value| spec(json!({"mutations": [merged(patch.clone(), &m)]}));
    let deleting = json!([{"operations": ["CREATE", "DELETE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}]);
    changing.accepts(&[json!({})]);
    changing.rejects(&[
        (spec(json!({"mutations": []})), "spec.mutations: Required value: mutations must contain at least one item"),
        (spec(json!({"reinvocationPolicy": null})), "spec.reinvocationPolicy: Required value"),
        (
            mutation(json!({"jsonPatch": {"expression": "[]"}})),
            "spec.mutations[0].jsonPatch.expression: Invalid value: \"[]\": must evaluate to",
        ),
        (mutation(json!({"patchType": null})), "spec.mutations[0].patchType: Required value"),
        (mutation(json!({"jsonPatch": null})), "spec.mutations[0].jsonPatch: Required value: must be specified when patchType is JSON"),
        (mutation(json!({"jsonPatch": {"expression": " "}})), "spec.mutations[0].jsonPatch.expression: Required value"),
        (
            mutation(json!({"applyConfiguration": {"expression": "Object{}"}})),
            "spec.mutations[0].applyConfiguration: Invalid value: \"{applyConfiguration}\": must not be specified when patchType is",
        ),
        (
            spec(json!({"matchConstraints": {"resourceRules": deleting}})),
            "spec.matchConstraints.resourceRules.operations: Unsupported value: \"DELETE\": supported values: \"*\", \"CONNECT\"",
        ),
    ]);
    let bound = of("MutatingAdmissionPolicyBinding", spec(json!({"policyName": "a"})));
    bound.accepts(&[json!({})]);
    bound.rejects(&[
        (spec(json!({"policyName": null})), "spec.policyName: Required value"),
        (spec(json!({"matchResources": {"resourceRules": deleting}})), "spec.matchResources.resourceRules.operations: Unsupported value"),
    ]);
}

#[test]
fn the_patterns_of_all_versions_have_one_limit() {
    let is_refused = |versions: u32, are_alike: bool| {
        let version = |number| {
            let pattern = format!(r"\pL{{256}}{}", if are_alike { 0 } else { number });
            json!({"name": format!("v{number}"), "schema": {"openAPIV3Schema": {"type": "object", "pattern": pattern}}})
        };
        let definition = json!({"spec": {"versions": (1..=versions).map(version).collect::<Vec<_>>()}});
        let errors = crate::kinds::validate_create("apiextensions.k8s.io", "CustomResourceDefinition", false, &definition);
        errors.iter().any(|error| error.to_string().contains("the patterns of all versions are too large together"))
    };
    assert_eq!([is_refused(3, false), is_refused(100, false), is_refused(100, true)], [false, true, false]);
}

/// A fixture for CRDs, and a function that makes the patch for one whose `spec` has a schema.
fn crd_with_spec() -> (Fixture, fn(Value) -> Value) {
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": {"plural": "toys", "kind": "Toy"}});
    let good = json!({"metadata": {"name": "toys.example.com"}, "spec": spec});
    let with_spec = |spec: Value| {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
        json!({"spec": {"versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}})
    };
    (Fixture::new("apiextensions.k8s.io", "CustomResourceDefinition", false, good), with_spec)
}

fn number_list(max_items: u32, rule: &str) -> Value {
    json!({"type": "array", "maxItems": max_items, "items": {"type": "integer"}, "x-kubernetes-validations": [{"rule": rule}]})
}

const QUADRATIC: &str = "self.all(a, self.all(b, a == b))";

#[test]
fn crd_rules_are_compiled_and_their_cost_is_limited() {
    let (toys, with_spec) = crd_with_spec();
    let number = |rule: Value| json!({"type": "integer", "x-kubernetes-validations": [rule]});
    toys.accepts(&[with_spec(number_list(100, QUADRATIC)), with_spec(number(json!({"rule": "self >= oldSelf"})))]);
    for (spec, expected) in [
        (number(json!({"rule": "self > 'a'"})), "compilation failed: ERROR: <input>:1:6: found no matching overload"),
        (number(json!({"rule": "self"})), "cel expression must evaluate to a bool"),
        (number(json!({"rule": "true", "messageExpression": "self"})), "messageExpression must evaluate to a string"),
        (number(json!({"rule": "true", "fieldPath": ".a"})), "fieldPath: Invalid value: \".a\": must be a valid path"),
        (number(json!({"rule": "true", "optionalOldSelf": true})), "may not be set if oldSelf is not used in rule"),
        (merged(number(json!({"rule": "self > 1"})), &json!({"default": 1})), "default: Invalid value: 1: failed rule: self > 1"),
        (json!({"type": "array", "items": number(json!({"rule": "self == oldSelf"}))}), "oldSelf cannot be used on the uncorrelatable"),
        (json!({"type": "integer", "allOf": [{"x-kubernetes-validations": [{"rule": "true"}]}]}), "must be empty to be structural"),
        (number_list(2000, QUADRATIC), "rule: Forbidden: estimated rule cost exceeds budget by factor of 2.0x"),
        (json!({"type": "array", "items": number_list(100, QUADRATIC)}), "total for entire OpenAPIv3 schema exceeds budget"),
    ] {
        let found = toys.create_errors(&with_spec(spec));
        assert!(found.iter().any(|text| text.contains(expected)), "expected: {expected}\n{found:#?}");
    }
}

#[test]
fn only_an_unchanged_schema_keeps_a_wrong_or_expensive_rule() {
    let (toys, with_spec) = crd_with_spec();
    for spec in [number_list(2000, QUADRATIC), number_list(1, "wrong")] {
        let (stored, changed) = (with_spec(spec.clone()), with_spec(merged(spec, &json!({"description": "new"}))));
        assert_eq!(toys.update_errors(&stored, &json!({"metadata": {"labels": {"a": "b"}}}), None), Vec::<String>::new());
        assert_eq!(toys.update_errors(&stored, &changed, None).len(), 1);
    }
}
