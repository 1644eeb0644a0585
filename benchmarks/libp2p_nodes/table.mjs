// js-libp2p nodes with the default Kademlia DHT. Usage: node table.mjs HOST COUNT [BOOTSTRAP ADDRESS]
//
// Prints their addresses as one line of JSON once all are up. Then it answers one JSON request per line:
//   {"provide": KEY}   the first node provides KEY, a multihash in base64
//   {"find": KEY}      the last node looks up the providers of KEY
//   {"visit": ADDRESS} the last node identifies and pings the peer at ADDRESS
import { createInterface } from 'node:readline'
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import { identify } from '@libp2p/identify'
import { kadDHT } from '@libp2p/kad-dht'
import { ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { multiaddr } from '@multiformats/multiaddr'
import { createLibp2p } from 'libp2p'
import { CID } from 'multiformats/cid'

const FIRST_PORT = 4001
const PAUSE_MS = 250 // a node refuses the sixth connection from one address within a second

const DIALS_MAX = 10 // on a busy machine js-libp2p gives up after three seconds

async function join (node, known) {
  for (let dials = 1; ; dials++) {
    try {
      return await node.dial(known)
    } catch (error) {
      if (dials === DIALS_MAX) throw error
    }
  }
}

const [host, count, elsewhere] = process.argv.slice(2)
const nodes = []
for (let number = 0; number < Number(count); number++) {
  const place = `/ip4/${host}/tcp/${FIRST_PORT + number}`
  const node = await createLibp2p({
    addresses: { listen: [place], announce: [place] },
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [yamux()],
    services: { identify: identify(), ping: ping(), dht: kadDHT({ clientMode: false }) }
  })
  const known = nodes[number >> 1]?.getMultiaddrs()[0] ?? (elsewhere && multiaddr(elsewhere))
  if (known) await join(node, known)
  nodes.push(node)
  await new Promise(resolve => setTimeout(resolve, PAUSE_MS))
}
const first = nodes[0]
const last = nodes.at(-1)

const say = value => console.log(JSON.stringify(value))
const contentOf = key => CID.decode(Buffer.from(key, 'base64'))

async function visit (address) {
  const identified = new Promise(resolve => last.addEventListener('peer:identify', event => resolve(event.detail)))
  const connection = await last.dial(multiaddr(address))
  const { agentVersion, protocols, listenAddrs } = await identified
  const pingMs = await last.services.ping.ping(connection.remotePeer)
  return { agentVersion, protocols, listenAddrs: listenAddrs.map(String), pingMs }
}

async function find (key) {
  const found = []
  for await (const { id, multiaddrs } of last.contentRouting.findProviders(contentOf(key))) {
    found.push(...multiaddrs.map(address => `${address}/p2p/${id}`))
  }
  return found
}

say(nodes.map(node => String(node.getMultiaddrs()[0])))
for await (const line of createInterface({ input: process.stdin })) {
  const asked = JSON.parse(line)
  if (asked.visit) say(await visit(asked.visit))
  if (asked.find) say(await find(asked.find))
  if (asked.provide) {
    await first.contentRouting.provide(contentOf(asked.provide))
    say(true)
  }
}
