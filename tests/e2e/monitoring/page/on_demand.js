// Runs before the page, and pretends that each server could take 300 times the memory that it has.
{
  const realFetch = fetch
  window.fetch = async (path, options) => {
    const response = await realFetch(path, options)
    if (!path.startsWith('v1/live')) return response
    const live = await response.json()
    for (const server of live.servers) server.map_bytes *= 300
    return Response.json(live)
  }
}
