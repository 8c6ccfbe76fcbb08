//! Implements gRPC server reflection, with which tools such as `grpcurl` discover the services. It serves
//! both protocol versions, which differ only in name.

use etcd_proto::reflection::server_reflection_request::MessageRequest;
use etcd_proto::reflection::server_reflection_response::MessageResponse;
use etcd_proto::reflection::{
    ErrorResponse, FileDescriptorResponse, ListServiceResponse, ServerReflectionRequest,
    ServerReflectionResponse, ServiceResponse,
};
use futures_util::stream::unfold;
use prost_reflect::FileDescriptor;

use super::caller::Caller;
use super::messages::{EncodedResponses, encode};
use super::requests::{CallRequests, decode};
use crate::api::grpc_status::{GrpcCode, GrpcStatus};
use crate::wire::v3_request::POOL;

/// Serves a stream of reflection requests about services and messages.
pub(super) fn info(caller: &Caller, requests: CallRequests) -> Result<EncodedResponses, GrpcStatus> {
    let permit = caller.take_stream()?;
    Ok(Box::pin(unfold((requests, permit), |(mut requests, permit)| async move {
        let response = match requests.next().await {
            Ok(None) => return None,
            Ok(Some(request)) => decode(request).map(|request| encode(&respond_to(request))),
            Err(status) => Err(status),
        };
        Some((response, (requests, permit)))
    })))
}

fn respond_to(request: ServerReflectionRequest) -> ServerReflectionResponse {
    let found = match &request.message_request {
        Some(MessageRequest::ListServices(_)) => Ok(services()),
        Some(MessageRequest::FileByFilename(name)) => {
            POOL.get_file_by_name(name).map(|file| files(&file)).ok_or(name)
        }
        Some(MessageRequest::FileContainingSymbol(name)) => {
            POOL.files().find(|file| defines(file, name)).map(|file| files(&file)).ok_or(name)
        }
        Some(MessageRequest::FileContainingExtension(wanted)) => Err(&wanted.containing_type),
        Some(MessageRequest::AllExtensionNumbersOfType(name)) => Err(name),
        None => Err(&request.host),
    };
    let message = found.unwrap_or_else(|name| {
        let error_code = GrpcCode::NotFound as i32;
        let error_message = format!("{name:?} was not found");
        MessageResponse::ErrorResponse(ErrorResponse { error_code, error_message })
    });
    ServerReflectionResponse {
        valid_host: request.host.clone(),
        original_request: Some(request),
        message_response: Some(message),
    }
}

fn services() -> MessageResponse {
    let service =
        POOL.services().map(|service| ServiceResponse { name: service.full_name().to_owned() }).collect();
    MessageResponse::ListServicesResponse(ListServiceResponse { service })
}

/// Returns whether a file defines a service, message or enum of that name, or a method of such a service.
fn defines(file: &FileDescriptor, name: &str) -> bool {
    let matches_name = |full_name: &str| {
        name == full_name || name.strip_prefix(full_name).is_some_and(|rest| rest.starts_with('.'))
    };
    file.services().any(|service| matches_name(service.full_name()))
        || file.messages().any(|message| matches_name(message.full_name()))
        || file.enums().any(|one| matches_name(one.full_name()))
}

/// Returns the descriptors of a file and of all files that it imports.
fn files(file: &FileDescriptor) -> MessageResponse {
    let mut all = vec![file.clone()];
    let mut at = 0;
    while let Some(file) = all.get(at).cloned() {
        all.extend(file.dependencies().filter(|other| !all.contains(other)).collect::<Vec<_>>());
        at += 1;
    }
    let file_descriptor_proto = all.iter().map(|file| file.encode_to_vec().into()).collect();
    MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(request: MessageRequest) -> MessageResponse {
        let request = ServerReflectionRequest { message_request: Some(request), ..Default::default() };
        respond_to(request).message_response.unwrap_or_else(|| panic!("no answer"))
    }

    #[test]
    fn a_tool_finds_the_services_and_all_files_that_describe_one() {
        let MessageResponse::ListServicesResponse(list) = ask(MessageRequest::ListServices(String::new()))
        else {
            panic!("no list")
        };
        assert!(list.service.iter().any(|service| service.name == "etcdserverpb.KV"));
        let symbol = "v3lockpb.Lock.Unlock".to_owned();
        let MessageResponse::FileDescriptorResponse(found) =
            ask(MessageRequest::FileContainingSymbol(symbol))
        else {
            panic!("no files")
        };
        assert!(found.file_descriptor_proto.len() > 1, "the imported files must be included");
        let missing = ask(MessageRequest::FileByFilename("none.proto".to_owned()));
        assert!(matches!(missing, MessageResponse::ErrorResponse(error) if error.error_code == 5));
    }
}
