//! Expands `macro_rules!` macros, because some of them define public items.

use std::collections::BTreeMap;

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use quote::ToTokens;
use syn::ext::IdentExt;
use syn::parse::discouraged::{AnyDelimiter, Speculative};
use syn::parse::{ParseStream, Parser};

/// A part of a matcher or a transcriber.
enum Part {
    Token(TokenTree),
    Group(Delimiter, Vec<Part>),
    Variable(String),
    Repetition(Vec<Part>, Option<TokenTree>),
}

/// Fragments by the name of their variable and their index in each enclosing repetition.
type Fragments = BTreeMap<(String, Vec<usize>), TokenStream>;

/// Applies the first rule that matches.
pub fn expand(rules: &TokenStream, input: &TokenStream) -> Option<TokenStream> {
    let groups = parts(rules.clone())
        .into_iter()
        .filter_map(|part| match part {
            Part::Group(_, parts) => Some(parts),
            _ => None,
        });
    groups.collect::<Vec<_>>().chunks(2).find_map(|rule| {
        let parser = |input: ParseStream<'_>| capture(&rule[0], input, &[]);
        Some(transcribe(
            &rule[1],
            &parser.parse2(input.clone()).ok()?,
            &[],
        ))
    })
}

fn parts(tokens: TokenStream) -> Vec<Part> {
    let mut tokens = tokens.into_iter().peekable();
    let mut found = Vec::new();
    while let Some(token) = tokens.next() {
        found.push(match token {
            TokenTree::Group(group) => Part::Group(group.delimiter(), parts(group.stream())),
            TokenTree::Punct(mark) if mark.as_char() == '$' => match tokens.next().unwrap() {
                TokenTree::Group(group) => {
                    let separator = tokens.next_if(|next| !"*+?".contains(&next.to_string()));
                    tokens.next();
                    Part::Repetition(parts(group.stream()), separator)
                }
                name if name.to_string() == "crate" => Part::Token(name),
                name => Part::Variable(name.to_string()),
            },
            token => Part::Token(token),
        });
    }
    found
}

fn capture(matcher: &[Part], input: ParseStream<'_>, at: &[usize]) -> syn::Result<Fragments> {
    let mut found = Fragments::new();
    let mut matcher = matcher.iter();
    while let Some(part) = matcher.next() {
        match part {
            Part::Token(token) => expect(token, input)?,
            Part::Group(delimiter, parts) => {
                let (actual, _, content) = input.parse_any_delimiter()?;
                if actual != *delimiter {
                    return Err(input.error("unexpected delimiter"));
                }
                found.extend(capture(parts, &content, at)?);
            }
            Part::Variable(name) => {
                let Some(Part::Token(kind)) = matcher.nth(1) else {
                    panic!("${name} has no fragment specifier");
                };
                found.insert((name.clone(), at.to_vec()), fragment(kind, input)?);
            }
            Part::Repetition(parts, separator) => {
                for index in 0.. {
                    let ahead = input.fork();
                    let separator = separator.as_ref().filter(|_| index > 0);
                    if separator.is_some_and(|token| expect(token, &ahead).is_err()) {
                        break;
                    }
                    let Ok(inner) = capture(parts, &ahead, &[at, &[index]].concat()) else {
                        break;
                    };
                    found.extend(inner);
                    input.advance_to(&ahead);
                }
            }
        }
    }
    Ok(found)
}

fn expect(token: &TokenTree, input: ParseStream<'_>) -> syn::Result<()> {
    if input.parse::<TokenTree>()?.to_string() != token.to_string() {
        return Err(input.error("unexpected token"));
    }
    Ok(())
}

fn fragment(kind: &TokenTree, input: ParseStream<'_>) -> syn::Result<TokenStream> {
    Ok(match kind.to_string().as_str() {
        "ident" => syn::Ident::parse_any(input)?.into_token_stream(),
        "ty" | "path" => input.parse::<syn::Type>()?.into_token_stream(),
        "expr" => input.parse::<syn::Expr>()?.into_token_stream(),
        "literal" => input.parse::<syn::Lit>()?.into_token_stream(),
        "meta" => input.parse::<syn::Meta>()?.into_token_stream(),
        "vis" => input.parse::<syn::Visibility>()?.into_token_stream(),
        "pat" => syn::Pat::parse_multi(input)?.into_token_stream(),
        "tt" | "block" => input.parse::<TokenTree>()?.into(),
        kind => panic!("add the fragment specifier `{kind}` here"),
    })
}

fn transcribe(parts: &[Part], fragments: &Fragments, at: &[usize]) -> TokenStream {
    let mut out = TokenStream::new();
    for part in parts {
        match part {
            Part::Token(token) => token.to_tokens(&mut out),
            Part::Group(delimiter, parts) => {
                Group::new(*delimiter, transcribe(parts, fragments, at)).to_tokens(&mut out);
            }
            Part::Variable(name) => (0..=at.len())
                .find_map(|depth| fragments.get(&(name.clone(), at[..depth].to_vec())))
                .to_tokens(&mut out),
            Part::Repetition(parts, separator) => {
                let rounds = (0..).map(|index| [at, &[index]].concat());
                for at in rounds.take_while(|at| has_fragment(parts, fragments, at)) {
                    if at.last() != Some(&0) {
                        separator.to_tokens(&mut out);
                    }
                    out.extend(transcribe(parts, fragments, &at));
                }
            }
        }
    }
    out
}

fn has_fragment(parts: &[Part], fragments: &Fragments, at: &[usize]) -> bool {
    parts.iter().any(|part| match part {
        Part::Token(_) => false,
        Part::Group(_, parts) | Part::Repetition(parts, _) => has_fragment(parts, fragments, at),
        Part::Variable(name) => {
            let next = fragments.range((name.clone(), at.to_vec())..).next();
            next.is_some_and(|((found, indices), _)| found == name && indices.starts_with(at))
        }
    })
}
