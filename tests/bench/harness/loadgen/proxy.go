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
	"time"
)

var (
	upstream     = flag.String("upstream", "", "tcp-proxy: host:port; store-proxy: URL")
	readLatency  = flag.Duration("read-latency", 0, "tcp-proxy: delay of each reply; store-proxy: of each GET or HEAD")
	writeLatency = flag.Duration("write-latency", 0, "store-proxy: delay of each other request")
)

const proxyBufferBytes = 256 << 10

// tcpProxy forwards connections, and delays everything that the server sends. It reports its port.
func tcpProxy() handler {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() {
		for {
			go forward(must(listener.Accept()), must(net.Dial("tcp", *upstream)))
		}
	}()
	return func(float64) report { return report{"port": listener.Addr().(*net.TCPAddr).Port} }
}

func forward(client, server net.Conn) {
	defer client.Close()
	go func() {
		defer server.Close()
		io.Copy(server, client)
	}()
	for buffer := make([]byte, proxyBufferBytes); ; {
		size, err := server.Read(buffer)
		if err != nil {
			return
		}
		time.Sleep(*readLatency)
		client.Write(buffer[:size])
	}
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
