//! Random expressions, whose values are computed beside their text.

use crate::{Activation, Env, Type, Value};

const EXPRESSIONS: u64 = 400;

/// The text of an expression, and its value given those of the variables `v0`, `v1` and so on. `None` is an error.
type Modelled<T> = (String, Box<dyn Fn(&[i64]) -> Option<T>>);

struct Generator(u64);

fn with(variables: &[i64], innermost: i64) -> Vec<i64> {
    [variables, &[innermost]].concat()
}

/// `||` or `&&` over any number of operands: one with the `decisive` value overrules errors.
fn decide(decisive: bool, operands: &[Option<bool>]) -> Option<bool> {
    if operands.contains(&Some(decisive)) { Some(decisive) } else { (!operands.contains(&None)).then_some(!decisive) }
}

impl Generator {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn int(&mut self, depth: usize, scope: usize) -> Modelled<i64> {
        match self.below(if depth == 0 { 2 } else { 6 }) {
            0 => {
                let number = [0, 1, 2, -3, 7, i64::MAX][self.below(6)];
                (format!("({number})"), Box::new(move |_| Some(number)))
            }
            1 => {
                let variable = self.below(scope);
                (format!("v{variable}"), Box::new(move |variables| Some(variables[variable])))
            }
            2 => {
                let operators = [i64::checked_add, i64::checked_sub, i64::checked_mul, i64::checked_div, i64::checked_rem];
                let (choice, (a, left), (b, right)) = (self.below(5), self.int(depth - 1, scope), self.int(depth - 1, scope));
                (format!("({a} {} {b})", &"+-*/%"[choice..=choice]), Box::new(move |v| operators[choice](left(v)?, right(v)?)))
            }
            3 => {
                let ((c, condition), (a, then), (b, otherwise)) =
                    (self.bool(depth - 1, scope), self.int(depth - 1, scope), self.int(depth - 1, scope));
                (format!("({c} ? {a} : {b})"), Box::new(move |v| if condition(v)? { then(v) } else { otherwise(v) }))
            }
            4 => {
                let ((l, list), (i, index), (d, default)) = (self.list(depth - 1, scope), self.int(0, scope), self.int(depth - 1, scope));
                let value = move |v: &[i64]| list(v)?.get(usize::try_from(index(v)?).unwrap_or(usize::MAX)).copied().or_else(|| default(v));
                (format!("{l}[?{i}].orValue({d})"), Box::new(value))
            }
            _ => {
                let (l, list) = self.list(depth - 1, scope);
                (format!("size({l})"), Box::new(move |v| Some(list(v)?.len() as i64)))
            }
        }
    }

    fn bool(&mut self, depth: usize, scope: usize) -> Modelled<bool> {
        let decisive = self.below(2) == 0;
        match self.below(if depth == 0 { 1 } else { 4 }) {
            0 => {
                let ((a, left), (b, right)) = (self.int(depth, scope), self.int(0, scope));
                (format!("({a} < {b})"), Box::new(move |v| Some(left(v)? < right(v)?)))
            }
            1 => {
                let ((a, left), (b, right)) = (self.bool(depth - 1, scope), self.bool(depth - 1, scope));
                (format!("({a} {} {b})", if decisive { "||" } else { "&&" }), Box::new(move |v| decide(decisive, &[left(v), right(v)])))
            }
            2 => {
                let ((l, list), (p, holds)) = (self.list(depth - 1, scope), self.bool(depth - 1, scope + 1));
                let value = move |v: &[i64]| decide(decisive, &Vec::from_iter(list(v)?.into_iter().map(|item| holds(&with(v, item)))));
                (format!("{l}.{}(v{scope}, {p})", if decisive { "exists" } else { "all" }), Box::new(value))
            }
            _ => {
                let ((a, item), (l, list)) = (self.int(depth - 1, scope), self.list(depth - 1, scope));
                (format!("({a} in {l})"), Box::new(move |v| Some(list(v)?.contains(&item(v)?))))
            }
        }
    }

    fn list(&mut self, depth: usize, scope: usize) -> Modelled<Vec<i64>> {
        match self.below(if depth == 0 { 1 } else { 3 }) {
            0 => {
                let ((a, first), (b, second)) = (self.int(depth, scope), self.int(0, scope));
                (format!("[{a}, {b}]"), Box::new(move |v| Some(vec![first(v)?, second(v)?])))
            }
            1 => {
                let ((a, left), (b, right)) = (self.list(depth - 1, scope), self.list(depth - 1, scope));
                (format!("({a} + {b})"), Box::new(move |v| Some([left(v)?, right(v)?].concat())))
            }
            _ => {
                let ((l, list), (p, keep), (t, transform)) =
                    (self.list(depth - 1, scope), self.bool(0, scope + 1), self.int(depth - 1, scope + 1));
                let value = move |v: &[i64]| {
                    let scopes = list(v)?.into_iter().map(|item| with(v, item));
                    scopes.filter(|inner| keep(inner).unwrap_or(true)).map(|inner| transform(&inner)).collect()
                };
                (format!("{l}.map(v{scope}, {p}, {t})"), Box::new(value))
            }
        }
    }
}

#[test]
fn random_expressions_have_their_modelled_values_within_their_estimates() {
    let mut failures = 0;
    for seed in 0..EXPRESSIONS {
        let (source, model) = Generator(seed).list(4, 1);
        let checked = Env::new().variable("v0", Type::Int).check(&source).unwrap();
        let program = checked.program().unwrap();
        let mut activation = Activation::new();
        activation.bind("v0", Value::Int(3));
        let evaluation = program.eval(&activation);
        let value = evaluation.result.ok().map(|list| list.as_list().unwrap().iter().map(|item| item.unwrap().as_int().unwrap()).collect());
        assert_eq!(value, model(&[3]), "seed {seed}: {source}");
        assert!(evaluation.cost <= checked.estimate_cost(None).max, "seed {seed}: {source}");
        if let Some(lower) = evaluation.cost.checked_sub(1) {
            assert!(program.eval_with_limit(&activation, lower).result.unwrap_err().is_cost_limit(), "seed {seed}: {source}");
        }
        failures += u64::from(value.is_none());
    }
    assert!((1..EXPRESSIONS / 2).contains(&failures), "{failures} expressions fail");
}
