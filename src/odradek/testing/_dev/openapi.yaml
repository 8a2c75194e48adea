openapi: 3.1.0
info:
  title: Control API of odradek dev
  version: "1"
  description: A change is in effect when its response arrives. Bodies are read as JSON, whatever their Content-Type.
servers: [{url: "http://127.0.0.1:9405"}]
paths:
  /:
    get:
      operationId: get_status
      summary: Return the status. The first response means that the broker is ready.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /openapi.yaml:
    get:
      operationId: get_openapi
      summary: Return this document.
      responses: {"200": {$ref: "#/components/responses/Text"}, default: {$ref: "#/components/responses/Error"}}
  /log:
    get:
      operationId: get_log
      summary: Return the broker's log.
      responses: {"200": {$ref: "#/components/responses/Text"}, default: {$ref: "#/components/responses/Error"}}
  /stop:
    post:
      operationId: stop
      summary: Begin an outage with a graceful shutdown. Ends all faults.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /crash:
    post:
      operationId: crash
      summary: Begin an outage with SIGKILL. Ends all faults.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /start:
    post:
      operationId: start
      summary: End an outage, with the same data and ports.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /restart:
    post:
      operationId: restart
      summary: Stop the broker gracefully, and start it again.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /reset:
    post:
      operationId: reset
      summary: Delete all topics, groups, schemas and faults, set the clock back, and end any outage.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /advertised-address:
    post:
      operationId: set_advertised_address
      summary: Set the address at which clients reach the broker. A change ends all connections and faults.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [address]
              properties:
                address: {type: string, examples: ["localhost:32768"]}
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /clock/advance:
    post:
      operationId: advance_clock
      summary: Move the broker's wall clock forward, and run the work that has become due.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [seconds]
              properties:
                seconds: {type: number}
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /faults:
    get:
      operationId: list_faults
      summary: List the faults since the last reset.
      responses: {"200": {$ref: "#/components/responses/Faults"}, default: {$ref: "#/components/responses/Error"}}
    post:
      operationId: add_fault
      summary: Inject a fault into the requests that match all given fields.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [type, api]
              properties:
                type: {type: string, enum: [error, delay, disconnect, drop_response]}
                api: {type: string, examples: [Produce, Fetch, OffsetCommit]}
                error: {type: [string, integer], description: Required for the type error., examples: [NOT_ENOUGH_REPLICAS]}
                delay_s: {type: number, description: Required for the type delay.}
                topic: {type: string}
                partition: {type: integer}
                group: {type: string}
                client_id: {type: string}
                nth: {type: integer, description: The first matching request to affect. Counted from 1.}
                times: {type: integer, description: How many requests to affect. The default is 1 with nth and otherwise all.}
      responses: {"200": {$ref: "#/components/responses/Fault"}, default: {$ref: "#/components/responses/Error"}}
    delete:
      operationId: clear_faults
      summary: End all faults.
      responses: {"200": {$ref: "#/components/responses/Faults"}, default: {$ref: "#/components/responses/Error"}}
  /faults/{id}:
    parameters: [{name: id, in: path, required: true, schema: {type: integer}}]
    get:
      operationId: get_fault
      summary: Return how often a fault has fired.
      parameters:
        - {name: at_least, in: query, schema: {type: integer, description: Wait for this count.}}
        - {name: timeout_s, in: query, schema: {type: number, default: 30}}
      responses: {"200": {$ref: "#/components/responses/Fault"}, default: {$ref: "#/components/responses/Error"}}
    delete:
      operationId: remove_fault
      summary: End a fault, and release the requests that it is delaying.
      responses: {"200": {$ref: "#/components/responses/Fault"}, default: {$ref: "#/components/responses/Error"}}
  /topics:
    post:
      operationId: create_topic
      summary: Create a topic.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name]
              properties:
                name: {type: string}
                partitions: {type: integer}
                replication_factor: {type: integer}
                config: {type: object, examples: [{cleanup.policy: compact}]}
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /topics/{topic}/records:
    parameters: [{name: topic, in: path, required: true, schema: {type: string}}]
    get:
      operationId: read
      summary: Read all records, ordered by partition and offset.
      parameters:
        - {name: at_least, in: query, schema: {type: integer, description: Wait for this count.}}
        - {name: timeout_s, in: query, schema: {type: number, default: 30}}
        - {name: uncommitted, in: query, schema: {type: boolean}}
        - {name: use_schema, in: query, schema: {type: boolean, description: Values use the schema registry.}}
      responses: {"200": {$ref: "#/components/responses/Records"}, default: {$ref: "#/components/responses/Error"}}
    post:
      operationId: produce
      summary: Append records, and create the topic if it is missing. Faults do not apply.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [records]
              properties:
                records: {type: array, items: {$ref: "#/components/schemas/Record"}}
                use_schema: {type: boolean, description: Values use the schema registry.}
      responses: {"200": {$ref: "#/components/responses/Records"}, default: {$ref: "#/components/responses/Error"}}
  /topics/{topic}/retention:
    parameters: [{name: topic, in: path, required: true, schema: {type: string}}]
    post:
      operationId: run_retention
      summary: Delete the records that have exceeded the topic's retention.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /topics/{topic}/compaction:
    parameters: [{name: topic, in: path, required: true, schema: {type: string}}]
    post:
      operationId: run_compaction
      summary: Compact the topic.
      responses: {"200": {$ref: "#/components/responses/Status"}, default: {$ref: "#/components/responses/Error"}}
  /groups/{group}/members:
    parameters: [{name: group, in: path, required: true, schema: {type: string}}]
    get:
      operationId: list_members
      summary: Wait until the group is stable, and list its members.
      parameters:
        - {name: count, in: query, schema: {type: integer, description: Wait for exactly this many members.}}
        - {name: timeout_s, in: query, schema: {type: number, default: 30}}
      responses: {"200": {$ref: "#/components/responses/Members"}, default: {$ref: "#/components/responses/Error"}}
  /groups/{group}/expire-member:
    parameters: [{name: group, in: path, required: true, schema: {type: string}}]
    post:
      operationId: expire_member
      summary: Remove members as if their sessions had timed out, and return them.
      requestBody:
        content:
          application/json:
            schema:
              type: object
              properties:
                member: {type: string, description: A member ID or client ID. The default is all members.}
      responses: {"200": {$ref: "#/components/responses/Members"}, default: {$ref: "#/components/responses/Error"}}
  /groups/{group}/offsets:
    parameters: [{name: group, in: path, required: true, schema: {type: string}}]
    get:
      operationId: list_offsets
      summary: List the group's committed offsets.
      parameters:
        - {name: caught_up_on, in: query, schema: {type: string, description: Wait until this topic is consumed.}}
        - {name: timeout_s, in: query, schema: {type: number, default: 30}}
      responses: {"200": {$ref: "#/components/responses/Offsets"}, default: {$ref: "#/components/responses/Error"}}
components:
  responses:
    Text:
      description: Plain text.
      content: {text/plain: {schema: {type: string}}}
    Error:
      description: >-
        400 for invalid input, 403 for a web page or a foreign Host header, 404 for an unknown path or fault,
        409 while the broker is stopped, and 504 if a wait has timed out.
      content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
    Status:
      description: The status. Its URLs are empty during an outage, and do not reflect mapped ports.
      content: {application/json: {schema: {$ref: "#/components/schemas/Status"}}}
    Fault:
      description: The fault, with the fields that it was created with.
      content: {application/json: {schema: {$ref: "#/components/schemas/Fault"}}}
    Faults:
      description: The faults.
      content:
        application/json:
          schema: {type: object, properties: {faults: {type: array, items: {$ref: "#/components/schemas/Fault"}}}}
    Records:
      description: The records.
      content:
        application/json:
          schema: {type: object, properties: {records: {type: array, items: {$ref: "#/components/schemas/Record"}}}}
    Members:
      description: The members.
      content:
        application/json:
          schema: {type: object, properties: {members: {type: array, items: {$ref: "#/components/schemas/Member"}}}}
    Offsets:
      description: The offsets.
      content:
        application/json:
          schema: {type: object, properties: {offsets: {type: array, items: {$ref: "#/components/schemas/Offset"}}}}
  schemas:
    Data:
      description: 'Null, UTF-8 text, or {"base64": "..."}. On input, any other JSON value stands for its own text.'
    Error:
      type: object
      required: [error]
      properties:
        error: {type: string}
    Status:
      type: object
      required: [running, bootstrap_servers, console_url, schema_registry_url, now_ms]
      properties:
        running: {type: boolean}
        bootstrap_servers: {type: string}
        console_url: {type: string}
        schema_registry_url: {type: string}
        now_ms: {type: integer, format: int64}
    Fault:
      type: object
      required: [id, type, api, count, active]
      properties:
        id: {type: integer}
        type: {type: string}
        api: {type: string}
        count: {type: integer, description: The number of affected requests.}
        active: {type: boolean}
    Record:
      type: object
      required: [value]
      properties:
        key: {$ref: "#/components/schemas/Data"}
        value: {$ref: "#/components/schemas/Data"}
        headers: {type: array, items: {type: array, items: {}}, examples: [[[trace-id, abc]]]}
        timestamp: {type: integer, format: int64}
        partition: {type: integer}
        topic: {type: string, readOnly: true}
        offset: {type: integer, format: int64, readOnly: true}
    Member:
      type: object
      required: [member_id, client_id, partitions]
      properties:
        member_id: {type: string}
        client_id: {type: string}
        partitions: {type: array, items: {type: array, items: {}}, examples: [[[orders, 0]]]}
    Offset:
      type: object
      required: [topic, partition, offset]
      properties:
        topic: {type: string}
        partition: {type: integer}
        offset: {type: integer, format: int64}
