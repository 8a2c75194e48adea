import pytest

from odradek.broker.api.routes import ROUTES
from odradek.broker.api.versions import MAX_SOFTWARE_INFO_LENGTH, ApiVersionsApi
from odradek.broker.metadata.features import SUPPORTED_FEATURES
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext, Route
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.api_versions import ApiVersionsRequest
from tests.unit.broker.conftest import PLAINTEXT_LISTENER, SendRequest

IMAGE = MetadataImage("c", features={"metadata.version": 29}, kraft_version=1, features_epoch=4)


async def noop_handler(request: object, context: RequestContext) -> None:
    """Do nothing."""


def create_api(image: MetadataImage = IMAGE) -> ApiVersionsApi:
    table: dict[ApiKey, Route] = {}
    api = ApiVersionsApi(lambda: table, image_of(image), node_id=2)
    table[ApiKey.METADATA] = Route(ApiKey.METADATA, 0, 13, noop_handler, ())
    table[ApiKey.PRODUCE] = Route(ApiKey.PRODUCE, 0, 13, noop_handler, (), reject_below_version=3)
    table[ApiKey.API_VERSIONS] = ROUTES[ApiKey.API_VERSIONS]
    return api


def image_of(image: MetadataImage):
    return lambda: image


@pytest.mark.parametrize("version", range(6))
async def test_response_lists_handler_table_in_ascending_order(send_request: SendRequest, version: int) -> None:
    request = ApiVersionsRequest(client_software_name="probe", client_software_version="1.0")
    response = await send_request(create_api(), request, version)
    assert response.error_code == 0
    assert [(k.api_key, k.min_version, k.max_version) for k in response.api_keys] == [
        (0, 0, 13),
        (3, 0, 13),
        (18, 0, 5),
    ]


@pytest.mark.parametrize(
    ("version", "supported"),
    [
        (3, ["metadata.version"]),
        (4, [feature.name for feature in SUPPORTED_FEATURES]),
    ],
)
async def test_features_with_zero_minimum_require_v4(
    send_request: SendRequest, version: int, supported: list[str]
) -> None:
    request = ApiVersionsRequest(client_software_name="x", client_software_version="1")
    response = await send_request(create_api(), request, version)
    assert [f.name for f in response.supported_features] == supported
    assert response.finalized_features_epoch == 4
    finalized = [(f.name, f.min_version_level, f.max_version_level) for f in response.finalized_features]
    assert finalized == [("kraft.version", 1, 1), ("metadata.version", 29, 29)]


async def test_connection_keeps_only_the_start_of_long_software_info() -> None:
    context = RequestContext(1, PLAINTEXT_LISTENER, "127.0.0.1", ApiKey.API_VERSIONS, 3)
    request = ApiVersionsRequest(client_software_name="a" * 30_000, client_software_version="1" * 30_000)
    await create_api().api_versions(request, context)
    assert len(context.software_name) == len(context.software_version) == MAX_SOFTWARE_INFO_LENGTH


async def test_unsupported_features_are_not_reported(send_request: SendRequest) -> None:
    image = MetadataImage("c", features={"metadata.version": 29, "unknown.version": 1, "group.version": 1})
    request = ApiVersionsRequest(client_software_name="x", client_software_version="1")
    response = await send_request(create_api(image), request, 4)
    assert [f.name for f in response.finalized_features] == ["group.version", "metadata.version"]


@pytest.mark.parametrize(
    ("name", "software_version", "code"),
    [
        ("probe-1.0", "2.3.0-rc1", 0),
        ("a", "b", 0),
        ("bad name!", "1", 42),
        ("", "1", 42),
        ("x", "", 42),
        ("-x", "1", 42),
        ("x-", "1", 42),
        ("x", "1.", 42),
        ("x\n", "1", 42),
    ],
)
@pytest.mark.parametrize("version", [3, 4])
async def test_software_name_and_version_are_validated(
    send_request: SendRequest, version: int, name: str, software_version: str, code: int
) -> None:
    request = ApiVersionsRequest(client_software_name=name, client_software_version=software_version)
    response = await send_request(create_api(), request, version)
    assert response.error_code == code
    assert bool(response.api_keys) == (code == 0)


@pytest.mark.parametrize(
    ("cluster_id", "node_id", "code"),
    [
        ("c", 2, ErrorCode.NONE),
        ("c", 1, ErrorCode.REBOOTSTRAP_REQUIRED),
        ("other", 2, ErrorCode.REBOOTSTRAP_REQUIRED),
        ("c", -1, ErrorCode.INVALID_REQUEST),
        (None, 2, ErrorCode.INVALID_REQUEST),
    ],
)
async def test_v5_checks_the_expected_cluster_and_node(
    send_request: SendRequest, cluster_id: str | None, node_id: int, code: ErrorCode
) -> None:
    response = await send_request(create_api(), ApiVersionsRequest("x", "1", cluster_id, node_id), 5)
    assert response.error_code == code
