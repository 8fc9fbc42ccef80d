//! An object store in memory, whose faults a test chooses. It checks no signature.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

/// Names in a page of a listing. So each test has listings with several pages.
const PAGE_NAMES: usize = 2;

pub(super) struct Request {
    pub(super) method: String,
    /// Empty in a listing.
    pub(super) key: String,
    pub(super) query: BTreeMap<String, String>,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Vec<u8>,
}

/// Status, further lines of the head, and body.
pub(super) type Reply = (u16, String, Vec<u8>);

/// Sees each request first. It may change the request, or reply in place of the store.
type Fault = Box<dyn FnMut(&mut Request, &mut Bucket) -> Option<Reply> + Send>;

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    /// The parts of unfinished uploads, by key.
    pub(super) uploads: BTreeMap<String, BTreeMap<String, Vec<u8>>>,
    fault: Option<Fault>,
}

/// A store with one bucket. Its threads end with the test.
pub(super) struct FaultyStore {
    pub(super) url: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl FaultyStore {
    pub(super) fn start() -> FaultyStore {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let bucket = Arc::<Mutex<Bucket>>::default();
        let shared = Arc::clone(&bucket);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bucket = Arc::clone(&shared);
                std::thread::spawn(move || serve(stream, &bucket));
            }
        });
        FaultyStore { url, bucket }
    }

    pub(super) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().expect("each request was valid")
    }

    pub(super) fn set_fault(
        &self,
        fault: impl FnMut(&mut Request, &mut Bucket) -> Option<Reply> + Send + 'static,
    ) {
        self.bucket().fault = Some(Box::new(fault));
    }

    pub(super) fn heal(&self) {
        self.bucket().fault = None;
    }
}

pub(super) fn error(status: u16, code: &str) -> Reply {
    (
        status,
        String::new(),
        format!("<Error><Code>{code}</Code></Error>").into_bytes(),
    )
}

pub(super) fn ok(body: &str) -> Reply {
    (200, "etag: \"no hash\"\r\n".to_owned(), body.into())
}

fn serve(stream: TcpStream, bucket: &Mutex<Bucket>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut request = read_request(&mut stream)?;
        let mut bucket = bucket.lock().ok()?;
        assert!(
            request.query.keys().all(|name| !name.starts_with("X-Amz")),
            "a credential is in the URL"
        );
        assert!(
            request.method != "PUT" || request.headers.contains_key("content-md5"),
            "an upload has no checksum"
        );
        let mut fault = bucket.fault.take();
        let reply = fault
            .as_mut()
            .and_then(|fault| fault(&mut request, &mut bucket));
        bucket.fault = fault;
        let (status, head, body) = reply.unwrap_or_else(|| bucket.execute(&request));
        drop(bucket);
        let head = format!(
            "HTTP/1.1 {status} -\r\n{head}content-length: {}\r\n\r\n",
            body.len()
        );
        stream
            .get_mut()
            .write_all(&[head.into_bytes(), body].concat())
            .ok()?;
    }
}

fn read_request(stream: &mut BufReader<TcpStream>) -> Option<Request> {
    let lines: Vec<String> = stream
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let mut words = lines.first()?.split(' ');
    let (method, target) = (words.next()?.to_owned(), words.next()?);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let query = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(owned)
        .collect();
    let headers: BTreeMap<_, _> = lines
        .iter()
        .filter_map(|line| line.split_once(": "))
        .map(owned)
        .collect();
    let mut body = vec![
        0;
        headers
            .get("content-length")
            .map_or(Some(0), |len| len.parse().ok())?
    ];
    stream.read_exact(&mut body).ok()?;
    Some(Request {
        method,
        key: path.strip_prefix("/bucket/")?.to_owned(),
        query,
        headers,
        body,
    })
}

impl Bucket {
    pub(super) fn execute(&mut self, request: &Request) -> Reply {
        let (key, body) = (request.key.clone(), request.body.clone());
        let is_upload = request.query.contains_key("uploadId");
        match request.method.as_str() {
            _ if is_upload && !self.uploads.contains_key(&key) => {
                return error(404, "NoSuchUpload");
            }
            "GET" if key.is_empty() => return self.list(request.query.get("continuation-token")),
            "GET" => return self.read(request),
            "PUT" if is_upload => drop(
                self.uploads
                    .entry(key)
                    .or_default()
                    .insert(request.query["partNumber"].clone(), body),
            ),
            "PUT" => drop(self.objects.insert(key, body)),
            "POST" if is_upload => {
                let parts: Vec<Vec<u8>> = self
                    .uploads
                    .remove(&key)
                    .unwrap_or_default()
                    .into_values()
                    .collect();
                self.objects.insert(key, parts.concat());
                return ok("<CompleteMultipartUploadResult/>");
            }
            "POST" => {
                self.uploads.insert(key, BTreeMap::new());
                return ok("<InitiateMultipartUploadResult><UploadId>1</UploadId></\
                           InitiateMultipartUploadResult>");
            }
            _ if is_upload => drop(self.uploads.remove(&key)),
            _ => drop(self.objects.remove(&key)),
        }
        ok("")
    }

    fn list(&self, after: Option<&String>) -> Reply {
        let page: Vec<&String> = self
            .objects
            .keys()
            .filter(|key| Some(*key) > after)
            .take(PAGE_NAMES)
            .collect();
        let mut text: String = page
            .iter()
            .map(|key| format!("<Contents><Key>{key}</Key></Contents>"))
            .collect();
        text.extend(
            page.get(PAGE_NAMES - 1)
                .map(|last| format!("<NextContinuationToken>{last}</NextContinuationToken>")),
        );
        ok(&format!("<ListBucketResult>{text}</ListBucketResult>"))
    }

    fn read(&self, request: &Request) -> Reply {
        let Some(object) = self.objects.get(&request.key) else {
            return error(404, "NoSuchKey");
        };
        let (first, last) = request.headers["range"]["bytes=".len()..]
            .split_once('-')
            .expect("a range");
        let [first, last] = [first, last].map(|number| {
            number
                .parse::<usize>()
                .expect("a number")
                .min(object.len() - 1)
        });
        (
            206,
            format!("content-range: bytes {first}-{last}/{}\r\n", object.len()),
            object[first..=last].to_vec(),
        )
    }
}
