//! gRPC's reflection service, for tools such as `grpcurl`. Its two versions have the same messages.
//!
//! It is an ordinary method and not tonic's server, so that its streams have the same limits as all others.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use prost_reflect::FileDescriptor;
use tonic::Code;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{
    ErrorResponse, ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse, ServerReflectionRequest,
    ServerReflectionResponse, ServiceResponse,
};

use super::call::Call;
use super::error::Error;
use super::json::POOL;
use super::json_writer::load_descriptors;
use super::methods::{Messages, Method, encode};
use crate::service::RequestKind;

pub(super) fn methods() -> Vec<Method> {
    let paths = [
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    ];
    paths.map(|path| Method::stream(path, &[], RequestKind::Probe, info)).into()
}

async fn info(call: Arc<Call>, requests: Messages<ServerReflectionRequest>) -> Result<Messages<Bytes>, Error> {
    load_descriptors().await;
    let responses = requests.and_then(move |request| {
        let response = ServerReflectionResponse {
            message_response: Some(request.message_request.as_ref().and_then(look_up).unwrap_or_else(not_found)),
            valid_host: request.host.clone(),
            original_request: Some(request),
        };
        std::future::ready(call.service.admission().answer(encode(&response)).map_err(Error::from))
    });
    Ok(responses.boxed())
}

fn look_up(request: &MessageRequest) -> Option<MessageResponse> {
    match request {
        MessageRequest::ListServices(_) => {
            let names: BTreeSet<_> = POOL.services().map(|service| service.full_name().to_owned()).collect();
            let service = names.into_iter().map(|name| ServiceResponse { name }).collect();
            Some(MessageResponse::ListServicesResponse(ListServiceResponse { service }))
        }
        MessageRequest::FileByFilename(name) => POOL.get_file_by_name(name).map(with_dependencies),
        MessageRequest::FileContainingSymbol(symbol) => file_of(symbol).map(with_dependencies),
        MessageRequest::FileContainingExtension(_) => None,
        MessageRequest::AllExtensionNumbersOfType(name) => POOL.get_message_by_name(name).map(|_| {
            let none = ExtensionNumberResponse { base_type_name: name.clone(), extension_number: Vec::new() };
            MessageResponse::AllExtensionNumbersResponse(none)
        }),
    }
}

fn file_of(symbol: &str) -> Option<FileDescriptor> {
    let of_member = || {
        let (parent, name) = symbol.rsplit_once('.')?;
        let method = POOL.get_service_by_name(parent).and_then(|of| of.methods().find(|method| method.name() == name));
        let field = || Some(POOL.get_message_by_name(parent)?.get_field_by_name(name)?.parent_file());
        method.map(|method| method.parent_file()).or_else(field)
    };
    POOL.get_service_by_name(symbol)
        .map(|service| service.parent_file())
        .or_else(|| POOL.get_message_by_name(symbol).map(|message| message.parent_file()))
        .or_else(|| POOL.get_enum_by_name(symbol).map(|enumeration| enumeration.parent_file()))
        .or_else(of_member)
}

fn with_dependencies(file: FileDescriptor) -> MessageResponse {
    let mut files = vec![file];
    let mut done = 0;
    while let Some(file) = files.get(done) {
        let new: Vec<_> = file.dependencies().filter(|dependency| !files.contains(dependency)).collect();
        files.extend(new);
        done += 1;
    }
    let file_descriptor_proto = files.iter().map(FileDescriptor::encode_to_vec).collect();
    MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto })
}

fn not_found() -> MessageResponse {
    MessageResponse::ErrorResponse(ErrorResponse {
        error_code: Code::NotFound as i32,
        error_message: "not found".into(),
    })
}
