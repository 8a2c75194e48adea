import java.util.*;
import java.util.concurrent.CompletableFuture;
import org.apache.kafka.clients.admin.ScramMechanism;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.*;
import org.apache.kafka.common.security.scram.ScramCredential;
import org.apache.kafka.security.CredentialProvider;
import org.apache.kafka.server.authorizer.*;

/** Stands in for Kafka's Authorizer and CredentialProvider, with the requests that manage ACLs and users. */
record SecurityView(HarnessClient client) {
    List<AclBinding> acls(AclBindingFilter filter) {
        DescribeAclsResponseData response = client.send(new DescribeAclsRequest.Builder(filter).build().data());
        Errors.forCode(response.errorCode()).maybeThrow();
        return DescribeAclsResponse.aclBindings(response.resources());
    }

    Object createAcls(Object context, List<AclBinding> bindings) {
        CreateAclsResponseData response = client.send(new CreateAclsRequestData().setCreations(bindings.stream().map(CreateAclsRequest::aclCreation).toList()));
        return response.results().stream()
            .map(row -> CompletableFuture.completedFuture(new AclCreateResult(Errors.forCode(row.errorCode()).exception()))).toList();
    }

    Object deleteAcls(Object context, List<AclBindingFilter> filters) {
        DeleteAclsResponseData response = client.send(new DeleteAclsRequestData().setFilters(filters.stream().map(DeleteAclsRequest::deleteAclsFilter).toList()));
        return response.filterResults().stream().map(row -> {
            Errors.forCode(row.errorCode()).maybeThrow();
            return CompletableFuture.completedFuture(new AclDeleteResult(
                row.matchingAcls().stream().map(acl -> new AclDeleteResult.AclBindingDeleteResult(DeleteAclsResponse.aclBinding(acl))).toList()));
        }).toList();
    }

    /** Returns the current users without their keys, which no response contains. */
    CredentialProvider credentialProvider() {
        CredentialProvider provider = new CredentialProvider(List.of("SCRAM-SHA-256", "SCRAM-SHA-512"), null);
        DescribeUserScramCredentialsResponseData response = client.send(new DescribeUserScramCredentialsRequestData().setUsers(null));
        response.results().forEach(user -> user.credentialInfos().forEach(info -> provider.updateCredential(
            ScramMechanism.fromType(info.mechanism()), user.user(), new ScramCredential(null, null, null, info.iterations()))));
        return provider;
    }
}
