//! Macros that several crates of arpanet2 share. This crate is internal: its API can change in every version.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::visit_mut::VisitMut;
use syn::{FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, Lifetime, parse_quote};

/// The lifetime that `async_trait` gives to the future of a method.
const FUTURE_LIFETIME: &str = "async_trait";

/// Like `#[async_trait]` on an `impl` block, but it compiles faster.
///
/// `async_trait` adds bounds between lifetimes to each method. In a function with such bounds, rustc does not use its cache of proofs, so
/// it checks again and again that each type in the future is `Send`. This attribute moves each body to a private method with one
/// lifetime and no bounds.
///
/// The type must belong to the same crate. A method must not have type parameters, or name an associated type as `Self::Name`.
///
/// ```
/// use futures_util::FutureExt;
///
/// #[async_trait::async_trait]
/// trait Greeter {
///     async fn greet(&self, name: &str, count: usize, other: &[&str], flag: bool) -> String;
/// }
///
/// struct Greeting(&'static str);
///
/// #[arpanet_macros::async_impl]
/// impl Greeter for Greeting {
///     async fn greet(&self, name: &str, mut count: usize, _: &[&str], _: bool) -> String {
///         count += 1;
///         format!("{} {name}", self.0.repeat(count))
///     }
/// }
///
/// assert_eq!(Greeting("ho").greet("you", 1, &[], true).now_or_never().unwrap(), "hoho you");
/// ```
#[proc_macro_attribute]
pub fn async_impl(_: TokenStream, block: TokenStream) -> TokenStream {
    let attributes = quote!(#[::async_trait::async_trait] #[::arpanet_macros::move_bodies]);
    TokenStream::from_iter([attributes.into(), block])
}

/// The second step of [`macro@async_impl`], which receives the output of `async_trait`.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn move_bodies(_: TokenStream, block: TokenStream) -> TokenStream {
    let mut block = syn::parse_macro_input!(block as ItemImpl);
    // Two traits of a type can have methods of the same name.
    let path = block.trait_.iter().flat_map(|(path, _)| &path.segments);
    let prefix: String = path.map(|segment| format!("{}_", segment.ident)).collect();
    let mut bodies = Vec::new();
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && is_async(method)
        {
            let name = format_ident!("{}{}", prefix.to_lowercase(), method.sig.ident);
            bodies.push(move_body(method, name));
        }
    }
    let (parameters, _, bounds) = block.generics.split_for_impl();
    let implementor = &block.self_ty;
    quote!(#block impl #parameters #implementor #bounds { #(#bodies)* }).into()
}

fn is_async(method: &ImplItemFn) -> bool {
    let mut parameters = method.sig.generics.lifetimes();
    parameters.any(|parameter| parameter.lifetime.ident == FUTURE_LIFETIME)
}

/// Returns a new method with the body of `method`, which then only calls it.
fn move_body(method: &mut ImplItemFn, name: Ident) -> ImplItemFn {
    let mut moved = method.clone();
    let mut arguments = Vec::new();
    for (index, input) in method.sig.inputs.iter_mut().enumerate() {
        arguments.push(match input {
            FnArg::Receiver(receiver) => Ident::from(receiver.self_token),
            FnArg::Typed(argument) => {
                let name = format_ident!("argument{index}");
                argument.pat = parse_quote!(#name);
                name
            }
        });
    }
    method.block = parse_quote!({ Self::#name(#(#arguments),*) });
    method
        .attrs
        .retain(|attribute| !attribute.path().is_ident("expect"));

    moved.sig.ident = name;
    moved.sig.generics = parse_quote!(<'async_trait>);
    MergeLifetimes.visit_signature_mut(&mut moved.sig);
    moved
}

/// Replaces the lifetimes of all arguments by that of the future.
struct MergeLifetimes;

impl VisitMut for MergeLifetimes {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident != "static" {
            lifetime.ident = Ident::new(FUTURE_LIFETIME, lifetime.ident.span());
        }
    }
}
