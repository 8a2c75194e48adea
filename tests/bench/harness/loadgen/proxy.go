package main

// Proxies that add the latencies of cloud services. They share the machine with the brokers, so they must be cheap.

import (
	"flag"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"sync"
	"sync/atomic"
	"time"
)

var (
	upstream     = flag.String("upstream", "", "store-proxy: URL of the object store")
	readLatency  = flag.Duration("read-latency", 0, "store-proxy: delay of each GET or HEAD")
	writeLatency = flag.Duration("write-latency", 0, "store-proxy: delay of each other request")
)

const proxyBufferBytes = 256 << 10

// relay forwards connections to -broker, and delays the start of each response by the given number of milliseconds.
// It streams, whereas the tests' HTTP proxy would be slower than the server behind it.
func relay() handler {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	var delay atomic.Int64
	forward := func(to, from net.Conn, beforeWrite func()) {
		defer to.Close()
		io.CopyBuffer(hookedWriter{to, beforeWrite}, struct{ io.Reader }{from}, make([]byte, proxyBufferBytes))
	}
	go func() {
		for {
			client, server := must(listener.Accept()), must(net.Dial("tcp", *broker))
			var isRequested atomic.Bool
			go forward(server, client, func() { isRequested.Store(true) })
			go forward(client, server, func() {
				if isRequested.Swap(false) {
					time.Sleep(time.Duration(delay.Load()))
				}
			})
		}
	}()
	return func(milliseconds float64) report {
		delay.Store(int64(milliseconds * float64(time.Millisecond)))
		return report{"port": listener.Addr().(*net.TCPAddr).Port}
	}
}

type hookedWriter struct {
	target      io.Writer
	beforeWrite func()
}

func (w hookedWriter) Write(data []byte) (int, error) {
	w.beforeWrite()
	return w.target.Write(data)
}

type bufferPool struct{ pool sync.Pool }

func (p *bufferPool) Get() []byte {
	if buffer, ok := p.pool.Get().([]byte); ok {
		return buffer
	}
	return make([]byte, proxyBufferBytes)
}

func (p *bufferPool) Put(buffer []byte) { p.pool.Put(buffer) }

// storeProxy delays and forwards requests to an object store. It reports its URL and the requests so far by method.
// A listing counts as LIST.
func storeProxy() handler {
	target := must(url.Parse(*upstream))
	proxy := &httputil.ReverseProxy{
		Rewrite: func(request *httputil.ProxyRequest) {
			request.SetURL(target)
			request.Out.Host = request.In.Host // it is signed
		},
		Transport:  &http.Transport{MaxIdleConnsPerHost: 1000, DisableCompression: true},
		BufferPool: &bufferPool{},
	}
	var mutex sync.Mutex
	counts := map[string]int{}
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go http.Serve(listener, http.HandlerFunc(func(writer http.ResponseWriter, request *http.Request) {
		kind, latency := request.Method, *writeLatency
		if kind == http.MethodGet || kind == http.MethodHead {
			latency = *readLatency
		}
		if request.URL.Query().Has("list-type") {
			kind = "LIST"
		}
		mutex.Lock()
		counts[kind]++
		mutex.Unlock()
		time.Sleep(latency)
		proxy.ServeHTTP(writer, request)
	}))
	return func(float64) report {
		mutex.Lock()
		defer mutex.Unlock()
		return report{"endpoint": "http://" + listener.Addr().String(), "requests": maps.Clone(counts)}
	}
}
