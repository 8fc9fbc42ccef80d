// Requests to the gateway, and the list of allocations.

import { address, printable } from './text.js'

/** Time after which a gateway counts as gone. */
const TIMEOUT_MS = 10_000

/** Sends a GET, or a POST if there is a body. An error of the gateway has its HTTP `status`. */
export async function request(path, body) {
  const token = sessionStorage.getItem('token')
  const headers = token ? { authorization: `Bearer ${token}` } : {}
  const options = body
    ? { method: 'POST', body: JSON.stringify(body), headers: { ...headers, 'content-type': 'application/json' } }
    : { headers, signal: AbortSignal.timeout(TIMEOUT_MS) }
  const response = await fetch(`v1/${path}`, options)
  const json = await response.json()
  if (!response.ok) throw Object.assign(new Error(json.detail), { status: response.status })
  return json
}

/** All allocations by address, as the columns of `GET /v1/allocations`. */
export class Allocations {
  constructor(columns = { revision: 0, addr: [], size: [], name: [], owner: [], owners: [], leased: [] }) {
    Object.assign(this, columns, { leased: new Set(columns.leased), length: columns.addr.length })
  }

  get(index) {
    if (!(index >= 0 && index < this.length)) return undefined
    const [addr, size] = [this.addr[index], this.size[index]]
    const [name, owner] = [printable(this.name[index]) || address(addr), this.owners[this.owner[index]]]
    return { index, addr, size, end: addr + size, name, owner, isLeased: this.leased.has(index) }
  }

  /** Index of the first allocation that ends after an address. */
  indexFrom(addr) {
    let [low, high] = [0, this.length]
    while (low < high) {
      const middle = (low + high) >> 1
      if (this.addr[middle] + this.size[middle] > addr) high = middle
      else low = middle + 1
    }
    return low
  }

  /** The first allocation with bytes in a range. */
  within(from, to = from + 1) {
    const found = this.get(this.indexFrom(from))
    return found?.addr < to ? found : undefined
  }

  /** Indices of the allocations that contain this address, or have this text in their name or owner. */
  search(text) {
    const word = text.trim().toLowerCase()
    const matches = name => !word || name.toLowerCase().includes(word)
    const [owners, found] = [this.owners.map(matches), []]
    const addressed = /^(0x[\da-f]+|\d+)$/.test(word) ? this.within(Number(word))?.index : undefined
    for (let index = 0; index < this.length; index++) {
      if (index === addressed || owners[this.owner[index]] || matches(this.name[index])) found.push(index)
    }
    return found
  }
}
