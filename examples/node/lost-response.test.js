// A producer retries when a response is lost. Only an idempotent producer avoids writing the record twice.
// Start `odradek dev`, then run `npm ci && npm test`.
import assert from 'node:assert/strict'
import { test } from 'node:test'
import { Producer, stringSerializers } from '@platformatic/kafka'

const controlUrl = process.env.ODRADEK_CONTROL_URL ?? 'http://127.0.0.1:9405'

async function control(method, path, body) {
  const response = await fetch(controlUrl + path, { method, body: JSON.stringify(body) })
  const result = await response.json()
  assert.ok(response.ok, `${method} ${path}: ${result.error}`)
  return result
}

for (const { idempotent, expected } of [
  { idempotent: false, expected: ['pay', 'pay'] },
  { idempotent: true, expected: ['pay'] },
]) {
  test(`retry after a lost response, idempotent=${idempotent}`, async (t) => {
    const broker = await control('POST', '/reset')
    await control('POST', '/topics', { name: 'payments' })
    // The broker appends the record, then closes the connection instead of acknowledging it.
    const fault = await control('POST', '/faults', { type: 'drop_response', api: 'Produce', topic: 'payments', times: 1 })

    const producer = new Producer({
      clientId: 'checkout',
      bootstrapBrokers: [broker.bootstrap_servers],
      serializers: stringSerializers,
      idempotent,
    })
    t.after(() => producer.close())
    await producer.send({ messages: [{ topic: 'payments', value: 'pay' }] })

    const { count } = await control('GET', `/faults/${fault.id}`)
    assert.equal(count, 1)
    const { records } = await control('GET', '/topics/payments/records')
    assert.deepEqual(records.map((record) => record.value), expected)
  })
}
