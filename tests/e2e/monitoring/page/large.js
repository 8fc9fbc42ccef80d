// Runs before the page, and enlarges the responses of a real gateway to 100 servers and 100,000 allocations.
{
  const [SERVERS, ALLOCATIONS, K, SLICES] = [100, 100_000, 2 ** 36, 256]
  const list = (length, item) => Array.from({ length }, (_, index) => item(index))
  const room = Math.floor((SERVERS * K) / ALLOCATIONS)
  const allocations = JSON.stringify({
    revision: 1,
    addr: list(ALLOCATIONS, index => index * room),
    size: list(ALLOCATIONS, index => Math.ceil(room * Math.abs(Math.cos(index / 3000)) * (index % 7 ? 1 : 0.3))),
    name: list(ALLOCATIONS, index => `cells/${index}`),
    owner: list(ALLOCATIONS, () => 0),
    owners: ['the cluster'],
    leased: list(5000, index => index * 20),
    split: [],
  })
  const trail = String.fromCharCode(...list(24, index => 10 * index + 20))
  const realFetch = fetch
  let frame = 0
  window.fetch = async (path, options) => {
    if (path === 'v1/allocations') return new Response(allocations)
    const response = await realFetch(path, options)
    if (!path.startsWith('v1/live')) return response
    const live = await response.json()
    frame++
    const heat = id => btoa(('\0'.repeat((3 * frame + id) % (SLICES - trail.length)) + trail).padEnd(SLICES, '\0'))
    const servers = list(SERVERS, id => ({ ...live.servers[0], copies: [id], map_bytes: K, span_bytes: K, heat: heat(id) }))
    return Response.json({ ...live, k: K, memory_bytes: SERVERS * K, revision: 1, servers })
  }
}
