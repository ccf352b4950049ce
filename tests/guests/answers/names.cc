// A guest in which C++ gives equal names different meanings. `check` runs EXPRESSIONS, which fill `results`.

extern "C" void on_tick(void) {}
extern "C" void on_fault(void) {}

int deep = 0, own = 0, count = 1, level = 2, LIMIT = 3, SIZE = 4;
long long results[80];
enum class Light : unsigned char { Idle = 7, Busy = 200 };
enum Colour { Red = 5, Green } colour = Red;
enum Flags : unsigned { None } flags = Flags(0x80000001);
enum Wide { Low = 1, High = 0x80000000 };
enum Size : unsigned long long { Small = 1 };
typedef unsigned Word;
enum Code : Word { Ok = 1 };
struct { Code code : 4; } packed = {Ok};
typedef long long Unit;
Unit total;
int &alias = count;

namespace other {
int count = 10, level = 20, only_here = 30;
enum class Light { Idle = -4 };
}

struct Vector {
    int *items;
    int operator[](int index) const { return items[index]; }
};
struct Point { int x, y; };
struct Base {
    static const int LIMIT = 40;
    int own = 41;
};
struct Second { int later = 42; static const int merged = 47; };

namespace net {
int count = 50;
namespace inner { int deep = 52; }
namespace middle { using namespace inner; }
using namespace middle;
namespace {
int hidden = 51;
}

typedef struct { int redone; } Unnamed;
template <class Word> struct Tagged { Word tag = 0; };

struct Socket : Base, Second, Unnamed, Tagged<char> {
    int redone = 54;
    enum Mode { Open = 60, Shut };
    static int sockets;
    using Second::later;
    Light light = Light::Busy;
    union { struct { int merged; }; int whole = 48; };
    int &linked = level;
    void check(const int &n, Point &point, int *&cursor, const Vector &vector, Light &&moved, Second *second);
};
int Socket::sockets = 70;

template <class Point, int SIZE> struct Holder : virtual Base {
    static inline int later = 43;
    __attribute__((noipa)) int limit() { return LIMIT + later; }
};

// The compiler omits this enumeration, because nothing uses it.
enum { alias };

template <class T> struct Store {
    typedef T Unit;
    int count = 44, stored = 45;
    union { int level = 46; };
    Unit unit = 0;
};
template <class T> struct Cache : Store<T> {
    __attribute__((noipa)) int lookup() { return count + level + sizeof(Unit); }
};

int imported() {
    using other::level;
    return level; // @imported
}

__attribute__((noipa)) void Socket::check(const int &n, Point &point, int *&cursor, const Vector &vector, Light &&moved,
                                          Second *second) {
    enum { SIZE = 80 };
    typedef char Unit;
    Unit unit = 0;
    [](int level) { return count + level; }(90);
    Holder<other::Light, 17>().limit();
    Cache<char>().lookup();
    long long *next = results;
    EXPRESSIONS
    __asm__ volatile("nop" : : "r"(this), "r"(&n), "r"(&point), "r"(&cursor), "r"(&moved), "r"(&hidden) : "memory"); // @stored
    int level = 81;
}
}

extern "C" void run(void) {
    int items[] = {8, 9}, *cursor = items;
    Point point = {-1, 6};
    net::Socket socket;
    socket.check(5, point, cursor, Vector{items}, Light::Idle, &socket);
    finish();
}
